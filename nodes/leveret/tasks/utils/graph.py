"""What depends on what, as programs import it from `celery.utils.graph`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from typing import Any, TextIO

__all__ = ["CycleError", "DependencyGraph"]


class DependencyGraph:
    """Things, each with those that it depends on.

    Examples:
        >>> graph = DependencyGraph([("soup", ["carrots", "water"]), ("carrots", ["field"])])
        >>> graph.topsort()[-1], graph.valency_of("soup")
        ('soup', 3)
    """

    def __init__(self, it: Iterable[tuple[Any, Iterable[Any]]] | None = None) -> None:
        self.adjacent: dict[Any, list[Any]] = {}
        if it is not None:
            self.update(it)

    def update(self, it: Iterable[tuple[Any, Iterable[Any]]]) -> None:
        """Add things with what they depend on."""
        for thing, others in it:
            self.add_arc(thing)
            for other in others:
                self.add_arc(other)
                self.add_edge(thing, other)

    def add_arc(self, obj: Any) -> None:
        """Add a thing."""
        self.adjacent.setdefault(obj, [])

    def add_edge(self, A: Any, B: Any) -> None:  # noqa: N803 - Celery's names
        """Say that A depends on B."""
        self[A].append(B)

    def connect(self, graph: DependencyGraph) -> None:
        """Add all of another graph."""
        self.adjacent.update(graph.adjacent)

    def topsort(self) -> list[Any]:
        """Return the things, each after all that it depends on.

        Raises:
            CycleError: things depend on each other.
        """
        return list(TopologicalSorter(self.adjacent).static_order())

    def valency_of(self, obj: Any) -> int:
        """Return how many things one depends on, directly or not."""
        found = Counter(self[obj])
        return sum(found.values()) + sum(self.valency_of(one) for one in found if one in self)

    def edges(self) -> list[Any]:
        """Return the things that depend on others."""
        return [thing for thing, others in self.adjacent.items() if others]

    def to_dot(self, fh: TextIO) -> None:
        """Write the graph in the language of Graphviz."""
        lines = [f'  "{thing}"\n' for thing, others in self.items() if not others]
        lines += [f'  "{thing}" -> "{one}"\n' for thing, others in self.items() for one in others]
        fh.writelines(["digraph dependencies {\n", *lines, "}\n"])

    def items(self) -> Iterable[tuple[Any, list[Any]]]:
        """Return each thing with those that it depends on."""
        return self.adjacent.items()

    iteritems = items

    def __iter__(self) -> Iterator[Any]:
        return iter(self.adjacent)

    def __getitem__(self, obj: Any) -> list[Any]:
        return self.adjacent[obj]

    def __len__(self) -> int:
        return len(self.adjacent)

    def __contains__(self, obj: object) -> bool:
        return obj in self.adjacent

    def __repr__(self) -> str:
        return "\n".join(f"{thing}: {others}" for thing, others in self.items())
