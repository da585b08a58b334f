"""What the broker does only while nodes of older releases may be in the cluster."""
