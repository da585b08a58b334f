"""A node's local resources: data folder, disk space, memory, file descriptors and clock."""
