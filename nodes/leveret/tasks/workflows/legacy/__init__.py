"""Support for the workers, nodes and histories of earlier releases."""
