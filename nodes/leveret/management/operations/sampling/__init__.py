"""The samples that a node keeps for rates and charts."""
