"""Sets up standard logging for a node: one event a line, as text or as JSON, on standard error.

What `extra` carries follows the message as key=value. The stack of an exception follows its line,
indented (text), or is part of its object (JSON), once: only the root logger has a handler. Whatever
clients sent is `visible`, so that it can fake no line and change nothing on a terminal.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TextIO

from leveret.amqp.octets import escaped

from .visible import visible, visible_json

_STANDARD = frozenset(
    vars(logging.LogRecord("", logging.INFO, "", 0, "", (), None)).keys()
    | {"message", "asctime", "taskName"}
)
_FORMATTER = logging.Formatter()
_RESET = "\x1b[0m"
_DIM = "\x1b[2m"
_COLORS = {
    logging.DEBUG: "\x1b[2m",
    logging.INFO: "\x1b[32m",
    logging.WARNING: "\x1b[33m",
    logging.ERROR: "\x1b[31m",
    logging.CRITICAL: "\x1b[1;31m",
}


class TextFormatter(logging.Formatter):
    """Time, level, logger, message, key=value: for people."""

    def __init__(self, *, color: bool, process: int | None = None) -> None:
        super().__init__()
        self._color = color
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created).astimezone()
        time = when.isoformat(" ", "milliseconds").partition("+")[0]
        level = f"{record.levelname.lower():<7}"
        name = record.name.removeprefix("leveret.")
        if self._process is not None:
            name = f"[{self._process}] {name}"
        pairs = "".join(f" {key}={_shown(value)}" for key, value in fields_of(record).items())
        if self._color:
            time, name = f"{_DIM}{time}{_RESET}", f"{_DIM}{name}{_RESET}"
            level = f"{_COLORS.get(record.levelno, '')}{level}{_RESET}"
            pairs = f"{_DIM}{pairs}{_RESET}" if pairs else ""
        line = f"{time} {level} {name}: {visible(record.getMessage())}{pairs}"
        stack = stack_of(record)
        return line + "".join(f"\n    {visible(part)}" for part in stack.split("\n") if part)


class JsonFormatter(logging.Formatter):
    """One JSON object a line: for programs. `time` is UTC."""

    def __init__(self, *, process: int | None = None) -> None:
        super().__init__()
        self._process = {} if process is None else {"process": process}

    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created, UTC)
        event: dict[str, object] = {
            "time": when.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self._process,
        }
        for key, value in fields_of(record).items():
            # An event's own words go before those of its extra.
            event[f"{key}_" if key in event else key] = value
        stack = stack_of(record)
        if stack:
            event["exception"] = stack
        return visible_json(json.dumps(event, default=str, ensure_ascii=False))


def set_up_logging(
    level: str = "info",
    *,
    format: str = "text",  # noqa: A002 - the setting's name
    color: bool = True,
    stream: TextIO | None = None,
    process: int | None = None,
) -> None:
    """Send all log events to `stream` (standard error if None); replaces an earlier set-up.

    level, format, color: as in the section `logging` of a node's configuration.
    process: which one of a node's processes it is; each line says so.
    """
    target = sys.stderr if stream is None else stream
    handler = logging.StreamHandler(target)
    if format == "json":
        handler.setFormatter(JsonFormatter(process=process))
    else:
        color = color and target.isatty() and "NO_COLOR" not in os.environ
        handler.setFormatter(TextFormatter(color=color, process=process))
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(level.upper())
    # Warnings of Python itself become events too, not lines between them.
    logging.captureWarnings(True)


def fields_of(record: logging.LogRecord) -> Mapping[str, object]:
    """Return what an event carries beside its message."""
    shown = record.args or object()  # as in Celery, lines about tasks repeat these as `data`
    fields = vars(record).items()
    return {key: value for key, value in fields if key not in _STANDARD and value is not shown}


def stack_of(record: logging.LogRecord) -> str:
    """Return the stack of an event's exception, and its own; empty without."""
    parts = []
    if record.exc_info:
        parts.append(_FORMATTER.formatException(record.exc_info))
    if record.stack_info:
        parts.append(_FORMATTER.formatStack(record.stack_info))
    return "\n".join(parts)


def _shown(value: object) -> str:
    """Return a value as one word; in quotes, as JSON, if it is none."""
    text = escaped(str(value))
    quoted = visible_json(json.dumps(text, ensure_ascii=False))
    is_word = quoted == f'"{text}"' and not re.search(r"[\s'=]", text)
    return text if text and is_word else quoted
