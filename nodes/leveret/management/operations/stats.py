"""RabbitMQ's names for numbers, as in `message_stats`, with their rates and how they were."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from .http_call import bad_request
from .numbers import is_whole_number
from .rates import PAST_EVERY_MS
from .rows import Shown

DELIVERIES: Final[Mapping[str, tuple[str, ...]]] = {
    "ack": ("acknowledged",),
    "deliver": ("delivered", "delivered_no_ack", "got"),
    "deliver_get": ("delivered",),
    "deliver_no_ack": ("delivered_no_ack",),
    "get": ("got", "got_no_ack"),
    "get_empty": ("got_empty",),
    "get_no_ack": ("got_no_ack",),
    "redeliver": ("redelivered",),
}
"""By RabbitMQ's names the counter of ours, and those that are taken from it."""
MESSAGE_STATS: Final = {
    **DELIVERIES,
    "confirm": ("confirmed",),
    "drop_unroutable": ("dropped",),
    "publish": ("published",),
    "return_unroutable": ("returned",),
}
AGES: Final = frozenset({"msg_rates_age", "lengths_age"})
"""With these callers ask how numbers were."""
AGE_MAX_S: Final = 86_400
SAMPLES_SHOWN_MAX: Final = 1_000


def counted(names: Mapping[str, tuple[str, ...]], pairs: Iterable[tuple[object, object]]) -> Shown:
    """Return counters by RabbitMQ's names, each with its rate.

    pairs: counters, and by the same names their rates; the sums of all are shown.
    """
    pairs = list(pairs)
    shown: Shown = {}
    for name, parts in names.items():
        shown[name] = int(sum(less(totals, parts) for totals, _ in pairs))
        rate = sum(less(rates, parts) for _, rates in pairs)
        shown[f"{name}_details"] = {"rate": float(max(rate, 0))}
    return shown


def less(counts: object, names: Sequence[str]) -> float:
    """Return a counter without those behind it."""
    first, *others = (float(getattr(counts, name)) for name in names)
    return first - sum(others)


def add_past(
    shown: Shown,
    query: Mapping[str, str],
    kind: str,
    pasts: Mapping[str, Sequence[int]],
    *,
    end: int,
) -> None:
    """Add samples and averages to the details of numbers, if a caller asks for them.

    kind: `msg_rates` or `lengths`: by `…_age` and `…_incr` callers say for how many seconds, and
        how many are between two samples. pasts: by name how the number was, `PAST_EVERY_MS` apart.
    end: when it was so at last, in that unit.

    Raises:
        CallError: the seconds are no numbers.
    """
    if f"{kind}_age" not in query:
        return
    texts = query[f"{kind}_age"], query.get(f"{kind}_incr", "5")
    if not all(is_whole_number(text) for text in texts):
        raise bad_request(
            f"the query parameters {kind}_age and {kind}_incr must be whole numbers of seconds"
        )
    every_s = PAST_EVERY_MS // 1000
    step = max(int(texts[1]) // every_s, 1)
    count = min(min(int(texts[0]), AGE_MAX_S) // (step * every_s) + 1, SAMPLES_SHOWN_MAX)
    for name, past in pasts.items():
        newest_first = past[::-1][::step][:count]
        if not newest_first or f"{name}_details" not in shown:
            continue
        span_s = (len(newest_first) - 1) * step * every_s
        shown[f"{name}_details"] = {
            **shown[f"{name}_details"],
            "samples": [
                {"sample": value, "timestamp": (end - place * step) * PAST_EVERY_MS}
                for place, value in enumerate(newest_first)
            ],
            "avg": sum(newest_first) / len(newest_first),
            "avg_rate": (newest_first[0] - newest_first[-1]) / span_s if span_s else 0.0,
        }
