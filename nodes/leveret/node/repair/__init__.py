"""Repair of a node's data folder, and the salvage of data that no node has whole."""
