"""What a worker does only for the projects of earlier releases."""
