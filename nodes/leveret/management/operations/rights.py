"""Which verbs users may use, too: who has a tag, and permissions where the verb reaches.

The tags and what each may see are RabbitMQ's: `administrator` sees and sets everything;
`monitoring` sees all nodes, connections and names of virtual hosts, but what is in a virtual host
only with permissions there; `policymaker` changes policies there; `management` sees what is there.
Each of the first three includes the last.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from types import SimpleNamespace
from typing import Any, Final, Literal

from leveret.broker.access import AccessError, ResourceRefused
from leveret.broker.access import Right as Permission
from leveret.broker.channels.operations.naming import locked
from leveret.broker.stream_arguments import is_stream, not_supported
from leveret.histories.records import queue_of

from .changes import no_vhost
from .controls import Asker, ControlError
from .parts import NodeParts
from .replies import Listed

Tag = Literal["administrator", "monitoring", "policymaker", "management"]

_HOLDERS: Final[dict[Tag, frozenset[str]]] = {
    "administrator": frozenset({"administrator"}),
    "monitoring": frozenset({"administrator", "monitoring"}),
    "policymaker": frozenset({"administrator", "policymaker"}),
    "management": frozenset({"administrator", "monitoring", "policymaker", "management"}),
}
"""Users with which tags count as having each."""
_WORDS: Final[dict[Tag, str]] = {
    "administrator": "Not administrator user",
    "monitoring": "Not monitor user",
    "policymaker": "Not policymaker user",
    "management": "Not management user",
}
"""RabbitMQ's refusals."""


def has_tag(asker: Asker, tag: Tag) -> bool:
    """Say whether a user has a tag, or one that includes it."""
    return not asker.tags.isdisjoint(_HOLDERS[tag])


def check_tag(asker: Asker, tag: Tag) -> None:
    """Accept or refuse a user.

    Raises:
        ControlError: the user has not the tag.
    """
    if not has_tag(asker, tag):
        raise ControlError(
            "forbidden",
            _WORDS[tag],
            remedy=f"an administrator can give the user the tag '{tag}' with this command: "
            f"leveret ctl set_user_tags NAME {tag}",
        )


class Right:
    """What a user needs to have something done: a tag. Such a user sees the whole answer."""

    def __init__(self, tag: Tag = "management") -> None:
        self._tag = tag

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401 - each its own
        """Accept or refuse a request; raises ControlError."""
        self.check_tag(asker)

    def check_tag(self, asker: Asker) -> None:
        """Do the part of `check` that needs no arguments."""
        check_tag(asker, self._tag)

    def seen(self, parts: NodeParts, asker: Asker, answer: object) -> object:
        """Return what of an answer the user may see."""
        return answer


class InVirtualHosts(Right):
    """For who has a tag and permissions in the virtual host, or a tag that is good everywhere.

    Without a virtual host in the arguments, the answer's rows are only those that the user sees.
    """

    def __init__(
        self,
        tag: Tag = "management",
        *,
        everywhere: Tag = "administrator",
        vhost_of: Callable[[Any], str] = attrgetter("vhost"),
    ) -> None:
        super().__init__(tag)
        self._everywhere = everywhere
        self._vhost_of = vhost_of

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401
        """See `Right`."""
        super().check(parts, asker, arguments)
        vhost = getattr(arguments, "vhost", None)
        if vhost is not None and not self._is_visible(parts, asker, vhost):
            if parts.catalog.model.vhost(vhost) is None:
                raise no_vhost(vhost)
            raise ControlError(
                "forbidden",
                "User not authorised to access virtual host",
                remedy=f"an administrator can allow it: leveret ctl set_permissions -p {vhost} …",
            )

    def seen(self, parts: NodeParts, asker: Asker, answer: object) -> object:
        """See `Right`."""
        if has_tag(asker, self._everywhere):
            return answer
        return _only(answer, lambda row: self._is_visible(parts, asker, self._vhost_of(row)))

    def _is_visible(self, parts: NodeParts, asker: Asker, vhost: str) -> bool:
        if has_tag(asker, self._everywhere):
            return True
        return parts.catalog.model.permission(asker.user, vhost) is not None


class OnPolicies(InVirtualHosts):
    """For who may change policies there; those of operators only administrators change."""

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401
        """See `Right`."""
        if arguments.is_operator:
            check_tag(asker, "administrator")
        super().check(parts, asker, arguments)


class OnQueues(InVirtualHosts):
    """For who sees the virtual host and has permissions for the queues that are named.

    Exclusive ones are for nobody: they belong to connections, and a call has none.
    """

    def __init__(self, **permissions: Permission) -> None:
        """permissions: the one that is needed by the argument that names the queue."""
        super().__init__()
        self._permissions = permissions

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401
        """See `Right`."""
        super().check(parts, asker, arguments)
        for argument, permission in self._permissions.items():
            name = getattr(arguments, argument, None)
            if name is None:
                continue
            try:
                parts.access.check(asker.user, arguments.vhost, "queue", name, permission)
            except ResourceRefused as error:
                raise ControlError("forbidden", str(error)) from None
            queue = parts.catalog.model.queue(arguments.vhost, name)
            if queue is not None and queue.exclusive:
                raise ControlError(
                    "refused",
                    f"cannot obtain exclusive access to locked queue '{name}' "
                    f"in vhost '{arguments.vhost}'",
                    remedy="only the connection that declared it may use it",
                )

    def seen(self, parts: NodeParts, asker: Asker, answer: object) -> object:
        """See `Right`."""
        return answer


class OnRun(OnQueues):
    """For operations with the arguments `vhost`, `workflow` and `run`.

    Each keyword of `OnQueues` stands for the run's queue here, so that it may need two permissions.
    """

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401
        """See `Right`."""
        queues = dict.fromkeys(self._permissions, queue_of(arguments.workflow, arguments.run))
        super().check(parts, asker, SimpleNamespace(vhost=arguments.vhost, **queues))


class AsClients(Right):
    """For who may do the same with a queue over AMQP; the refusals are those that clients read."""

    def __init__(self, permission: Permission, method: str = "") -> None:
        """method: the one of AMQP, if streams do not have it."""
        super().__init__()
        self._permission = permission
        self._method = method

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401
        """See `Right`."""
        super().check(parts, asker, arguments)
        vhost, name = arguments.vhost, arguments.queue
        try:
            parts.access.check_vhost(asker.user, vhost)
            parts.access.check(asker.user, vhost, "queue", name, self._permission)
        except AccessError as error:
            raise ControlError("forbidden", str(error)) from None
        queue = parts.catalog.model.queue(vhost, name)
        if queue is None:
            raise ControlError("not_found", f"no queue '{name}' in vhost '{vhost}'")
        is_owner = asker.owns is not None and asker.owns(queue)
        refusal = locked(queue) if queue.exclusive and not is_owner else None
        if self._method and is_stream(queue):
            refusal = not_supported(self._method, queue)
        if refusal is not None:
            raise ControlError("refused", refusal.reply_text.partition(" - ")[2])


class InReadableQueues(InVirtualHosts):
    """For who sees the virtual host, and of the answer's queues those that the user may read.

    Exclusive ones are for nobody, as in `OnQueues`.
    """

    def seen(self, parts: NodeParts, asker: Asker, answer: object) -> object:
        """See `Right`."""

        def is_readable(row: Any) -> bool:  # noqa: ANN401 - whatever has a queue
            try:
                parts.access.check(asker.user, row.vhost, "queue", row.queue, "read")
            except ResourceRefused:
                return False
            queue = parts.catalog.model.queue(row.vhost, row.queue)
            return queue is not None and not queue.exclusive

        return _only(answer, is_readable)


class OwnClients(InVirtualHosts):
    """For who looks at, or ends, connections: the own ones, without a further tag."""

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401
        """See `Right`."""
        super().check(parts, asker, arguments)
        if asker.user != getattr(arguments, "user", asker.user):
            check_tag(asker, "administrator")

    def seen(self, parts: NodeParts, asker: Asker, answer: object) -> object:
        """See `Right`."""
        if has_tag(asker, "monitoring"):
            return answer
        return _only(answer, lambda client: client.connection.user == asker.user)


def _only(answer: object, is_seen: Callable[[Any], bool]) -> object:
    """Return an answer with those of its rows that are seen."""
    match answer:
        case Listed():
            return Listed(rows=list(filter(is_seen, answer.rows)), silent=answer.silent)
        case list():
            return list(filter(is_seen, answer))
    return answer


ADMINISTRATOR: Final = Right("administrator")
MONITORING: Final = Right("monitoring")
POLICYMAKER: Final = Right("policymaker")
MANAGEMENT: Final = Right("management")
IN_VHOSTS: Final = InVirtualHosts()
OF_VHOSTS: Final = InVirtualHosts(everywhere="monitoring")
"""For what is told about virtual hosts as such."""
