"""What runs need beside the workers, nodes and histories of earlier releases."""
