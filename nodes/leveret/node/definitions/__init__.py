"""Imports and exports definitions files in RabbitMQ's format."""

from .schema import DefinitionsError

__all__ = ["DefinitionsError"]
