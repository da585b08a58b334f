"""Cluster membership: how nodes join, are lost or leave, and where replicas are placed."""
