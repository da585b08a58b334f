"""What an app needs only on the nodes of earlier releases."""
