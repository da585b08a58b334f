"""How a node talks to peers of older releases."""
