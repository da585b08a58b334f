"""The cluster's metadata: users, permissions, exchanges, queues and bindings.

Raft group 0 replicates it to every node. This package knows no client protocol, and treats
arguments as opaque bytes.
"""

from leveret.catalog.catalog import (
    Catalog,
    CatalogError,
    CatalogGroup,
    CatalogTimeout,
    ChangeRefused,
)
from leveret.catalog.machine import CatalogMachine
from leveret.catalog.model import CatalogModel

__all__ = [
    "Catalog",
    "CatalogError",
    "CatalogGroup",
    "CatalogMachine",
    "CatalogModel",
    "CatalogTimeout",
    "ChangeRefused",
]
