"""Deterministic simulation of whole clusters: one seed decides scheduling, I/O and faults."""
