"""Operator commands that run on a queue's leader."""
