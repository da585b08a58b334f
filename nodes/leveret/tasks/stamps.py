"""Stamps: marks that travel with tasks, such as the customer for whom they run.

    signature.stamp(customer="hare")

They stand in the options of each task, `stamped_headers` naming them, and on the wire in the
headers `stamps` and `stamped_headers`; a running task finds them in `self.request.stamps`. Tasks
can be revoked by them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from .canvas import Chain, Chord, Group, group
from .signature import Signature, listed, signature

NAMES: Final = "stamped_headers"
Stamps = dict[str, Any]


class StampingVisitor:
    """Chooses the stamps of each task: write `on_signature`, and others where it matters.

    Each method gets the stamps so far, and returns further ones. If they name some of themselves
    in `stamped_headers`, only those are stamps, and the rest are options of the call.

    Examples:
        >>> class Numbered(StampingVisitor):
        ...     count = 0
        ...     def on_signature(self, sig, **headers):
        ...         self.count += 1
        ...         return {"number": self.count}
        >>> both = signature("add", (1, 1)) | signature("mul", (2,))
        >>> both.stamp(Numbered())
        >>> [task.options["number"] for task in both.tasks]
        [1, 2]
    """

    def on_signature(self, sig: Signature, **headers: Any) -> Stamps:
        """Return the stamps of one task."""
        return {}

    def on_chain_start(self, chain: Chain, **headers: Any) -> Stamps:
        """Return stamps for all of a chain."""
        return {}

    def on_chain_end(self, chain: Chain, **headers: Any) -> None:
        """All of a chain is stamped."""

    def on_group_start(self, group: Group, **headers: Any) -> Stamps:
        """Return stamps for all of a group."""
        return {}

    def on_group_end(self, group: Group, **headers: Any) -> None:
        """All of a group is stamped."""

    def on_chord_header_start(self, sig: Chord, **header: Any) -> Stamps:
        """Return stamps for the parts of a chord: those of a group."""
        return self.on_group_start(group(sig.tasks), **header)

    def on_chord_header_end(self, sig: Chord, **header: Any) -> None:
        """The parts of a chord are stamped."""
        self.on_group_end(group(sig.tasks), **header)

    def on_chord_body(self, sig: Chord, **header: Any) -> Stamps:
        """Return stamps for the body of a chord."""
        return {}

    def on_callback(self, callback: Signature, **header: Any) -> Stamps:
        """Return stamps for a task that is called behind another one."""
        return {}

    def on_errback(self, errback: Signature, **header: Any) -> Stamps:
        """Return stamps for a task that is called when another one fails."""
        return {}


def _named(stamps: Mapping[str, Any]) -> Stamps:
    """Stamps that say which they are: all, unless they do already."""
    return {NAMES: list(stamps), **stamps}


def _merged(new: Mapping[str, Any], old: Mapping[str, Any], *, append: bool) -> Stamps:
    """Both; of two by one name the new one, or all of them if `append`."""
    found = {**old, **new}
    for name in new.keys() & old.keys():
        if append or name == NAMES:
            found[name] = [*listed(new[name]), *listed(old[name])]
    found[NAMES] = list(dict.fromkeys(found[NAMES]))
    return found


def stamp(
    task: Signature,
    visitor: StampingVisitor | None,
    headers: Mapping[str, Any],
    *,
    append: bool = False,
) -> None:
    """Stamp a signature with all that are in it.

    append: a task that has a stamp of that name keeps it beside the new one.
    """
    _Stamping(visitor or StampingVisitor(), append=append).stamp(task, headers)


class _Stamping:
    def __init__(self, visitor: StampingVisitor, *, append: bool) -> None:
        self._visitor = visitor
        self._append = append

    def _with(self, headers: Mapping[str, Any], more: Stamps | None) -> Stamps:
        return _merged(_named(headers), _named(more or {}), append=self._append)

    def _all(self, tasks: list[Signature], headers: Stamps) -> list[Signature]:
        for task in tasks:
            self.stamp(task, headers)
        return tasks

    def stamp(self, task: Signature, headers: Mapping[str, Any]) -> None:
        visitor = self._visitor
        self._stamp_links(task, headers)
        if isinstance(task, Chain):
            of_all = self._with(headers, visitor.on_chain_start(task, **headers))
            task.kwargs["tasks"] = self._all(task.tasks, of_all)
            visitor.on_chain_end(task, **headers)
        elif isinstance(task, Group):
            of_all = self._with(headers, visitor.on_group_start(task, **headers))
            task.kwargs["tasks"] = self._all(task.tasks, of_all)
            visitor.on_group_end(task, **headers)
        elif isinstance(task, Chord):
            of_all = self._with(headers, visitor.on_chord_header_start(task, **headers))
            task.kwargs["header"] = self._all(task.tasks, of_all)
            visitor.on_chord_header_end(task, **headers)
            body = task.body
            self.stamp(body, self._with(headers, visitor.on_chord_body(task, **headers)))
            task.kwargs["body"] = body
        else:
            stamps = self._with(headers, visitor.on_signature(task, **headers))
            names = [*stamps[NAMES], *task.options.get(NAMES, ())]
            old = {name: task.options[name] for name in names if name in task.options}
            task.options.update(_merged(stamps, {**old, NAMES: names}, append=self._append))

    def _stamp_links(self, task: Signature, headers: Mapping[str, Any]) -> None:
        for option, ask in (
            ("link", self._visitor.on_callback),
            ("link_error", self._visitor.on_errback),
        ):
            links = [signature(one, app=task._app) for one in listed(task.options.get(option))]
            for link in links:
                self.stamp(link, self._with(headers, ask(link, **headers)))
            if links:
                task.options[option] = links


def are_revoked(stamps: Mapping[str, Any], revoked: Mapping[str, list[Any]]) -> bool:
    """Whether a task is revoked by one of its stamps.

    Examples:
        >>> are_revoked({"customer": ["hare", "fox"]}, {"customer": ["fox"]})
        True
        >>> are_revoked({"customer": "hare"}, {"customer": ["fox"]})
        False
    """
    return any(
        value in revoked[name]
        for name in stamps.keys() & revoked.keys()
        for value in listed(stamps[name])
    )
