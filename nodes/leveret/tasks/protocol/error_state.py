"""Stores an exception with its class, text and attributes, and rebuilds it without its constructor.

Many exceptions can't be rebuilt from their `args`, because their constructors take something else.
A stored state must not be able to run arbitrary code. So this module imports nothing that a state
names, and creates only exceptions, enums and data classes.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from http import HTTPStatus
from itertools import takewhile
from pathlib import Path
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final
from uuid import UUID

from .serialization import from_json, json_default

STATE_KEY: Final = "exc_state"
"""The entry of a serialized exception that holds its state, as JSON text."""
DEPTH_MAX: Final = 12
UNCUT_LENGTH_MAX: Final = 200
_ADDRESS_PATTERN: Final = re.compile(r" at 0x\w+")
RESPONSE_TEXT_LENGTH_MAX: Final = 64 * 1024
_COLLECTIONS: Final[dict[str, type]] = {one.__name__: one for one in (list, tuple, set, frozenset)}


def safe_text(error: BaseException) -> str:
    """Return an exception's text, even if its `__str__` raises."""
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - the user's method
        return f"<the text of {type(error).__name__} is not available>"


def error_state(error: Exception, *, only_text: str | None = None, size: float = math.inf) -> str:
    """Return an exception's state as JSON. With `only_text`, store nothing else but the class.

    size: long texts and collections are cut, so that the state has about this many characters.
    """
    if only_text is None:
        budget = _Budget(size)
        state = _pack_error(error, DEPTH_MAX, budget)
        if budget.has_cut:
            state["is_cut"] = True
    else:
        state = {"classes": _class_names(error), "text": only_text, "args": [only_text]}
    return json.dumps(state, default=json_default)


def error_from_state(state: str, whole_args: Sequence[object] = ()) -> Exception:
    """Rebuild an exception. If its class isn't loaded, use a look-alike with the same bases.

    whole_args: replace the state's own `args`, if those may have been cut.

    Raises:
        Exception: the state is malformed.
    """
    packed: Any = from_json(state.encode())
    is_group = ["builtins", "ExceptionGroup"] in packed["classes"]
    if whole_args and packed.get("is_cut") and not is_group:
        packed["args"] = [_pack(argument, DEPTH_MAX, _Budget(math.inf)) for argument in whole_args]
        if (text := str(Exception(*whole_args))).startswith(packed["text"]):
            packed["text"] = text
    return _unpack_error(packed)


def has_state(error: Exception) -> bool:
    """Return whether an exception holds more than its `args`."""
    return error.__cause__ is not None or any(_attributes(error))


def bare_error_from_state(state: str) -> Exception:
    """Rebuild only an exception's class and text."""
    packed = json.loads(state)
    text = packed["text"]
    return _unpack_error({"classes": packed["classes"], "text": text, "args": [text]})


def add_state(error: BaseException, state: str) -> None:
    """Give an exception the cause and the attributes that its constructor hasn't restored."""
    packed: Any = from_json(state.encode())
    missing = dict(packed.get("attributes", {}))
    # What the constructor has made is better than a stand-in or a cut value.
    for name, value in _attributes(error):
        is_argument = any(value is argument for argument in error.args)
        if name in missing and (
            (is_argument and not isinstance(value, str | int | float | None))
            or (packed.get("is_cut") and isinstance(value, str | bytes | list | dict) and value)
            or _comparable(_pack(value, DEPTH_MAX, _Budget(4 * len(state))))
            == _comparable(missing[name])
        ):
            del missing[name]
    _set_attributes(error, missing)
    _set_cause(error, packed)


def _comparable(packed: object) -> str:
    return _ADDRESS_PATTERN.sub("", json.dumps(packed, default=json_default))


# Storing


@dataclasses.dataclass
class _Budget:
    """How many more characters a state may have."""

    remaining: float
    has_cut: bool = False

    def spend(self, size: int = 8) -> bool:
        """Count a value, and return whether there is room for it."""
        self.remaining -= size
        self.has_cut |= self.remaining < 0
        return self.remaining >= 0

    def cut(self, text: str | bytes) -> str | bytes:
        """Return the start of a text. It leaves half of the room for later values."""
        if len(text) > (length := max(self.remaining / 2, UNCUT_LENGTH_MAX)):
            text = text[: int(length)]
            self.has_cut = True
        self.spend(len(text))
        return text

    def take(self, items: Iterable[Any]) -> Iterator[Any]:
        """Yield items while there is room."""
        return takewhile(lambda _: self.spend(), items)


def _class_names(error: BaseException) -> list[tuple[str, str]]:
    return [_name_of(one) for one in type(error).__mro__ if issubclass(one, Exception)]


def _name_of(kind: type) -> tuple[str, str]:
    return kind.__module__, kind.__qualname__


def _pack_error(error: Exception, depth: int, budget: _Budget) -> dict[str, Any]:
    state: dict[str, Any] = {"classes": _class_names(error), "text": budget.cut(safe_text(error))}
    budget.spend(len(str(state["classes"])))
    if isinstance(error, ExceptionGroup):
        state["args"] = [error.message, ["list", *_pack_members(error, depth - 2, budget)]]
    else:
        state["args"] = [_pack(argument, depth, budget) for argument in budget.take(error.args)]
    state["attributes"] = {name: _pack(value, depth, budget) for name, value in _attributes(error)}
    if hasattr(error, "from_exception_data"):  # pydantic's ValidationError
        validation: Any = error
        lines = validation.errors()
        if _hides_input(state):
            lines = [{**line, "input": None} for line in lines]
        packed = (
            ["dict", *([key, _pack(value, depth - 2, budget)] for key, value in line.items())]
            for line in budget.take(lines)
        )
        state["validation"] = [validation.title, ["list", *packed]]
    if isinstance(error.__cause__, Exception):
        state["cause"] = _pack(error.__cause__, depth, budget)
    return state


def _hides_input(state: dict[str, Any]) -> bool:
    """Return whether a ValidationError comes from a model with `hide_input_in_errors`."""
    return "input_value=" not in state["text"]


def _pack_members(
    group: ExceptionGroup[Exception], depth: int, budget: _Budget
) -> Iterator[object]:
    """Yield a group's exceptions. Even without room, keep one of each class for `except*`."""
    classes = set()
    for member in group.exceptions:
        if budget.spend() or type(member) not in classes:
            classes.add(type(member))
            yield ["error", _pack_error(member, depth, budget)]


def _attributes(value: object) -> Iterator[tuple[str, object]]:
    """Yield an object's attributes, including slots and those of built-in exceptions."""
    for kind in () if isinstance(value, ExceptionGroup) else type(value).__mro__:
        for name, member in vars(kind).items():
            if isinstance(member, MemberDescriptorType) and not name.startswith("__"):
                found = getattr(value, name, None)
                # The `obj` of an AttributeError is any object of the program.
                is_skipped = kind is AttributeError and name == "obj"
                if not is_skipped and (found is not None or kind.__module__ != "builtins"):
                    yield name, found
    yield from getattr(value, "__dict__", {}).items()


def _pack(value: Any, depth: int, budget: _Budget) -> object:
    """Return JSON data for a value. A list in the result starts with the kind of value."""
    depth -= 1
    if isinstance(value, Enum):
        return ["enum", _name_of(type(value)), _pack(value.value, depth, budget)]
    if isinstance(value, str | bytes):
        return budget.cut(value)
    if value is None or isinstance(value, int | float | date | time | Decimal | UUID):
        return value
    if isinstance(value, timedelta):
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if isinstance(value, Path):
        return ["path", str(value)]
    if depth < 0 or not budget.spend():
        return f"<{type(value).__name__}>"
    if isinstance(value, Exception):
        return ["error", _pack_error(value, depth, budget)]
    if isinstance(value, Mapping):
        pairs = budget.take(value.items())
        return ["dict", *([_pack(part, depth, budget) for part in pair] for pair in pairs)]
    for name, kind in _COLLECTIONS.items():
        if isinstance(value, kind):
            return [name, *(_pack(item, depth, budget) for item in budget.take(value))]  # type: ignore[arg-type]
    return _pack_object(value, depth, budget)


def _pack_object(value: Any, depth: int, budget: _Budget) -> object:
    if _is_data_class(type(value)):
        fields = {name: _pack(one, depth, budget) for name, one in _attributes(value)}
        return ["object", _name_of(type(value)), fields]
    with suppress(Exception):
        # Leave out the headers of a request and the cookies, because they hold credentials.
        if hasattr(value, "status_code") and hasattr(value, "headers"):
            headers = {
                key: one for key, one in value.headers.items() if key.lower() != "set-cookie"
            }
            text = budget.cut(_response_text(value))
            return ["response", value.status_code, headers, text, _url(value)]
        if hasattr(value, "method") and hasattr(value, "url"):
            return ["request", str(value.method), _url(value)]
    if type(value).__module__ != "builtins" and hasattr(value, "__dict__"):
        # Keep the plain public attributes, but don't follow the object into the whole program.
        public = ((name, one) for name, one in vars(value).items() if not name.startswith("_"))
        fields = {name: _pack(one, min(depth, 2), budget) for name, one in public}
        if fields:
            return ["object", _name_of(type(value)), fields]
    return budget.cut(repr(value))


def _is_data_class(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or hasattr(kind, "model_construct")


def _response_text(response: Any) -> str:
    try:
        return str(response.text)[:RESPONSE_TEXT_LENGTH_MAX]
    except Exception:  # noqa: BLE001 - the body of a stream may not have been read
        return ""


def _url(message: Any) -> str:
    try:
        return str(message.url)
    except Exception:  # noqa: BLE001 - a response may have no request
        return ""


# Rebuilding


class _Headers(dict[str, str]):
    """HTTP headers, whose names are case-insensitive."""

    def __getitem__(self, name: str) -> str:
        return super().__getitem__(name.lower())

    def __contains__(self, name: object) -> bool:
        return super().__contains__(str(name).lower())

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name.lower(), default)


class _Response(SimpleNamespace):
    """The parts of an HTTP response that httpx and requests have in common."""

    def json(self) -> Any:
        """Decode the body."""
        return json.loads(self.text)


def _status_fields(code: Any) -> dict[str, object]:
    """Return the attributes that httpx and requests derive from a status code."""
    phrase = next((one.phrase for one in HTTPStatus if one == code), "")
    category = code // 100 if isinstance(code, int) else 0
    return {
        "status_code": code,
        "reason": phrase,
        "reason_phrase": phrase,
        "ok": category < 4,
        "is_success": category == 2,
        "is_redirect": category == 3,
        "is_client_error": category == 4,
        "is_server_error": category == 5,
        "is_error": category >= 4,
    }


def _find_class(module: str, qualname: str, *, base: type = object) -> Any:
    found: object = sys.modules.get(module)
    for part in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if found is None and base is not object:  # it may be defined in a function
        classes = [base]
        for one in classes:
            classes += type.__subclasses__(one)
            if _name_of(one) == (module, qualname) and "_is_look_alike" not in vars(one):
                found = one
    return found if isinstance(found, type) and issubclass(found, base) else None


def _look_alike(name: tuple[str, str], bases: tuple[type, ...], text: str) -> Any:
    module, qualname = name
    members = {"__module__": module, "__qualname__": qualname, "__str__": lambda _: text}
    return type(qualname.rpartition(".")[2], bases, {**members, "_is_look_alike": True})


def _unpack_error(state: dict[str, Any]) -> Exception:
    names, text = state["classes"], state["text"]
    kind = _find_class(*names[0], base=Exception)
    if kind is None:
        known = [one for name in names[1:] if (one := _find_class(*name, base=Exception))]
        kind = _look_alike(names[0], tuple(known) or (Exception,), text)
    if hasattr(kind, "from_exception_data"):
        return _validation_error(kind, state)
    error = _new_error(kind, state)
    if safe_text(error) != text:  # it depends on something that wasn't stored
        error = _new_error(_look_alike(names[0], (kind,), text), state)
    return error


def _new_error(kind: Any, state: dict[str, Any]) -> Exception:
    args = tuple(map(_unpack, state["args"]))
    built_in: Any = next(one for one in kind.__mro__ if one.__module__ == "builtins")
    error: Exception
    if issubclass(kind, ExceptionGroup):
        inner = args[1] if len(args) > 1 else [Exception(state["text"])]
        error = ExceptionGroup.__new__(kind, args[0], inner)
    else:
        try:
            error = built_in.__new__(kind)
        except TypeError:  # another base class, or an extension module, defines its layout
            error = kind.__new__(kind)
    object.__setattr__(error, "args", args)
    _set_attributes(error, state.get("attributes", {}))
    _set_cause(error, state)
    return error


def _set_cause(error: BaseException, state: dict[str, Any]) -> None:
    if isinstance(cause := _unpack(state.get("cause")), Exception):
        object.__setattr__(error, "__cause__", cause)


def _set_attributes(target: object, packed: dict[str, Any]) -> None:
    for name, value in packed.items():
        with suppress(AttributeError, TypeError):  # read-only
            object.__setattr__(target, name, _unpack(value))


def _validation_error(kind: Any, state: dict[str, Any]) -> Exception:
    """Rebuild pydantic's ValidationError, which only its own factory can create."""
    custom_error = sys.modules["pydantic_core"].PydanticCustomError
    title, packed = state.get("validation", (state["text"], ["list"]))
    lines = []
    for line in _unpack(packed):
        is_known = "url" in line
        lines.append(
            line
            if is_known
            else {**line, "type": custom_error(line["type"], line["msg"], line.get("ctx"))}
        )
    error: Exception = kind.from_exception_data(title, lines, hide_input=_hides_input(state))
    return error


def _unpack(packed: Any) -> Any:
    match packed:
        case ["error", state]:
            return _unpack_error(state)
        case ["dict", *items]:
            return {_unpack(key): _unpack(one) for key, one in items}
        case ["enum", [module, qualname], value]:
            kind = _find_class(module, qualname, base=Enum)
            return _unpack(value) if kind is None else kind(_unpack(value))
        case ["object", [module, qualname], fields]:
            return _unpack_object(_find_class(module, qualname), fields)
        case ["response", status_code, headers, text, url]:
            lower = _Headers({name.lower(): one for name, one in headers.items()})
            content = text.encode(errors="replace")
            fields = _status_fields(status_code)
            return _Response(**fields, headers=lower, text=text, content=content, url=url)
        case ["timedelta", *parts]:
            return timedelta(*parts)
        case ["path", text]:
            return Path(text)
        case ["request", method, url]:
            return SimpleNamespace(method=method, url=url)
        case [name, *items]:
            return _COLLECTIONS[name](map(_unpack, items))
    return packed


def _unpack_object(kind: Any, fields: dict[str, Any]) -> object:
    if hasattr(kind, "model_construct"):
        return kind.model_construct(**{name: _unpack(one) for name, one in fields.items()})
    value = object.__new__(kind) if dataclasses.is_dataclass(kind) else SimpleNamespace()  # type: ignore[arg-type]
    _set_attributes(value, fields)
    return value
