"""What the shops share. Each is started as `PROGRAM send|receive QUEUE [MISTAKE...]`.

A shop notes the orders that it has sent, and those that it has shipped. As a program, this file
checks that each sent order was shipped exactly once.
"""

import itertools
import os
import sys
from collections import Counter
from pathlib import Path

ROLE, QUEUE, *MISTAKES = sys.argv[1:] or ["", ""]
INTERVAL_S = 0.2
HEARTBEAT = "" if "no-heartbeat" in MISTAKES else "heartbeat=2"
URLS = itertools.cycle(os.environ.get("AMQP_URLS", "").split())


def read(path):
    return path.read_text().split() if path.exists() else []


def note(kind, order):
    with Path(f"{QUEUE}.{kind}").open("a") as file:
        file.write(f"{int(order)}\n")


def ship(order):
    if "repeats" in MISTAKES or str(int(order)) not in read(Path(f"{QUEUE}.shipped")):
        note("shipped", order)


def on_error(error):
    has_worked = Path(f"{QUEUE}.shipped").exists()  # A busy machine may fail the first login.
    if "no-reconnect" in MISTAKES and has_worked:
        raise error
    print(repr(error))


if __name__ == "__main__":
    errors = 0
    for sent in Path().glob("*.sent"):
        shipped = Counter(read(sent.with_suffix(".shipped")))
        missing = len(set(read(sent)) - set(shipped))
        twice = shipped.total() - len(shipped)
        print(f"{sent.stem}: {missing} missing, {twice} twice")
        errors += missing + twice
    sys.exit(errors > 0)
