"""A node's local resources: data folder, disk space, memory and file descriptors."""
