"""Which address is tried next, after which pause, and when it is enough. Pure, for both faces."""

from __future__ import annotations

import logging
from random import Random
from typing import Final

from .address import Address, Target, announced, merged
from .core.connection import is_final
from .errors import ClientError, ConnectFailed

log = logging.getLogger("leveret.client")

FIRST_S: Final = 0.05
LAST_S: Final = 10.0
"""Pauses between rounds of attempts: the first one, and the longest."""
SHORT_S: Final = 1.0
"""A conversation that is over sooner is short; from the second in a row on each is followed by a
pause, longer each time."""
_DOUBTFUL: Final = (
    "the URL's host (hidden, because the URL may have been misread: in a password, write @ as "
    "%40 and / as %2F)"
)


def log_loss(address: Address, error: ClientError) -> None:
    """Tell the log that a conversation with a broker has ended, and why."""
    told = {"broker": str(address), "why": str(error)}
    log.warning("connection to %s lost: %s", address, error, extra=told)


class Backoff:
    """Delays that double from `first_s` to `last_s`; each is drawn from its upper half.

    Examples:
        >>> from random import Random
        >>> backoff = Backoff(Random(1), first_s=1, last_s=8)
        >>> delays = [backoff.next() for _ in range(5)]
        >>> all(top / 2 <= delay <= top for delay, top in zip(delays, [1, 2, 4, 8, 8]))
        True
    """

    def __init__(self, rng: Random, *, first_s: float = FIRST_S, last_s: float = LAST_S) -> None:
        self._rng = rng
        self._first_s = first_s
        self._last_s = last_s
        self._next_s = first_s

    def next(self) -> float:
        """The next delay, in seconds."""
        top, self._next_s = self._next_s, min(self._next_s * 2, self._last_s)
        return top * (0.5 + self._rng.random() / 2)

    def reset(self) -> None:
        """Begin with `first_s` again: something worked."""
        self._next_s = self._first_s


class Attempts:
    """The addresses of a broker, and the attempts to converse with it at one after the other.

    All are tried at once, and then again after a pause. The first round must succeed; later, after
    a loss, there are rounds until `give_up_after_s` seconds have passed. A broker that ends every
    conversation as soon as it has begun is not asked again without a pause either.

    Examples:
        >>> from random import Random
        >>> from leveret.client.address import parse_url
        >>> from leveret.client.errors import ConnectionLost
        >>> attempts = Attempts(parse_url("amqp://a,b"), Random(1), give_up_after_s=60)
        >>> for name in ("a", "b"):
        ...     address = attempts.next(now_s=0)
        ...     end = attempts.failed(address, ConnectionLost("no answer"), now_s=0)
        >>> type(end).__name__
        'ConnectFailed'
    """

    def __init__(self, target: Target, rng: Random, *, give_up_after_s: float) -> None:
        self.addresses = target.addresses
        """Those that were given, and those that the cluster announced."""
        self._given = target.addresses
        self._is_secure = target.tls is not None
        self._is_doubtful = target.is_doubtful
        self._give_up_after_s = give_up_after_s
        self._backoff = Backoff(rng)
        self._place = 0
        self._failed: list[tuple[str, str]] = []
        self._began_at_s = 0.0
        self._lost_at_s = 0.0
        self._has_succeeded = False
        self._short = 0
        """Short conversations in a row."""

    def begin(self, now_s: float) -> None:
        """Begin with a first round, also in the child of a fork."""
        self._failed = []
        self._lost_at_s = now_s
        self._has_succeeded = False

    def next(self, now_s: float) -> Address:
        """The address to be tried now."""
        self._began_at_s = now_s
        address = self.addresses[self._place % len(self.addresses)]
        self._place += 1
        return address

    def learn(self, told: object) -> None:
        """Add the addresses that a cluster announces, in its property `cluster_addresses`."""
        found = announced(told, is_secure=self._is_secure)
        self.addresses = merged([self._given, found])

    def succeeded(self, now_s: float) -> None:
        """Note that an attempt led to a conversation, which has ended."""
        self._failed = []
        self._lost_at_s = now_s
        self._has_succeeded = True
        if now_s - self._began_at_s < SHORT_S:
            self._short += 1
        else:
            self._short = 0
        if self._short < 2:
            self._backoff.reset()

    def failed(self, address: Address, error: ClientError, now_s: float) -> ClientError | None:
        """Note that an attempt led to nothing; return what the connection ends with, if it does."""
        is_shown = self._has_succeeded or not self._is_doubtful
        self._failed.append((str(address) if is_shown else _DOUBTFUL, str(error)))
        if is_final(error):
            return error
        if self._is_round_over:
            del self._failed[: -len(self.addresses)]
            if not self._has_succeeded or now_s - self._lost_at_s > self._give_up_after_s:
                return ConnectFailed(self._failed)
        return None

    def pause_s(self) -> float:
        """Seconds to wait before the next attempt: none within a round, or after a loss."""
        if self._is_round_over or (not self._failed and self._short > 1):
            return self._backoff.next()
        return 0.0

    @property
    def _is_round_over(self) -> bool:
        return bool(self._failed) and len(self._failed) % len(self.addresses) == 0
