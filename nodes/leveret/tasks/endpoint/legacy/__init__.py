"""Support for the nodes of earlier releases."""
