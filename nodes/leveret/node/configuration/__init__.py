"""A node's settings, the syntax of their values, and the sources that they are read from."""
