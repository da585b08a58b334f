"""Stores an exception with its class, text and attributes, and rebuilds it without its constructor.

Many exceptions can't be rebuilt from their `args`, because their constructors take something else.
A stored state must not be able to run arbitrary code. So this module imports nothing that a state
names, and creates only exceptions, enums and data classes.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from http import HTTPStatus
from pathlib import Path
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final
from uuid import UUID

from .serialization import from_json, json_default

STATE_KEY: Final = "exc_state"
"""The entry of a serialized exception that holds its state, as JSON text."""
DEPTH_MAX: Final = 12
RESPONSE_TEXT_LENGTH_MAX: Final = 64 * 1024
_COLLECTIONS: Final[dict[str, type]] = {one.__name__: one for one in (list, tuple, set, frozenset)}


def safe_text(error: BaseException) -> str:
    """Return an exception's text, even if its `__str__` raises."""
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - the user's method
        return f"<the text of {type(error).__name__} is not available>"


def error_state(error: Exception, *, only_text: str | None = None) -> str:
    """Return an exception's state as JSON. With `only_text`, store nothing else but the class."""
    if only_text is None:
        state = _pack_error(error, DEPTH_MAX)
    else:
        state = {"classes": _class_names(error), "text": only_text, "args": [only_text]}
    return json.dumps(state, default=json_default)


def error_from_state(state: str) -> Exception:
    """Rebuild an exception. If its class isn't loaded, use a look-alike with the same bases.

    Raises:
        Exception: the state is malformed.
    """
    packed: Any = from_json(state.encode())
    return _unpack_error(packed)


# Storing


def _class_names(error: BaseException) -> list[tuple[str, str]]:
    return [_name_of(one) for one in type(error).__mro__ if issubclass(one, Exception)]


def _name_of(kind: type) -> tuple[str, str]:
    return kind.__module__, kind.__qualname__


def _pack_error(error: Exception, depth: int) -> dict[str, Any]:
    state: dict[str, Any] = {
        "classes": _class_names(error),
        "text": safe_text(error),
        "args": [_pack(one, depth) for one in error.args],
        "attributes": {name: _pack(one, depth) for name, one in _attributes(error)},
    }
    if isinstance(error.__cause__, Exception):
        state["cause"] = _pack(error.__cause__, depth)
    if isinstance(error, ExceptionGroup):
        state["args"] = [error.message, _pack(list(error.exceptions), depth)]
    elif hasattr(error, "from_exception_data"):  # pydantic's ValidationError
        validation: Any = error
        state["validation"] = [validation.title, _pack(validation.errors(), depth)]
    return state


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


def _pack(value: Any, depth: int) -> object:
    """Return JSON data for a value. A list in the result starts with the kind of value."""
    depth -= 1
    if isinstance(value, Enum):
        return ["enum", _name_of(type(value)), _pack(value.value, depth)]
    if value is None or isinstance(value, str | int | float | bytes | date | time | Decimal | UUID):
        return value
    if isinstance(value, timedelta):
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if isinstance(value, Path):
        return ["path", str(value)]
    if depth < 0:
        return f"<{type(value).__name__}>"
    if isinstance(value, Exception):
        return ["error", _pack_error(value, depth)]
    if isinstance(value, Mapping):
        return ["dict", *([_pack(key, depth), _pack(one, depth)] for key, one in value.items())]
    for name, kind in _COLLECTIONS.items():
        if isinstance(value, kind):
            return [name, *(_pack(one, depth) for one in value)]  # type: ignore[attr-defined]
    return _pack_object(value, depth)


def _pack_object(value: Any, depth: int) -> object:
    if _is_data_class(type(value)):
        fields = {name: _pack(one, depth) for name, one in _attributes(value)}
        return ["object", _name_of(type(value)), fields]
    with suppress(Exception):
        # Leave out the headers of a request and the cookies, because they hold credentials.
        if hasattr(value, "status_code") and hasattr(value, "headers"):
            headers = {
                key: one for key, one in value.headers.items() if key.lower() != "set-cookie"
            }
            return ["response", value.status_code, headers, _response_text(value), _url(value)]
        if hasattr(value, "method") and hasattr(value, "url"):
            return ["request", str(value.method), _url(value)]
    if type(value).__module__ != "builtins" and hasattr(value, "__dict__"):
        # Keep the plain public attributes, but don't follow the object into the whole program.
        public = ((name, one) for name, one in vars(value).items() if not name.startswith("_"))
        fields = {name: _pack(one, min(depth, 2)) for name, one in public}
        if fields:
            return ["object", _name_of(type(value)), fields]
    return repr(value)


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
    if isinstance(cause := _unpack(state.get("cause")), Exception):
        object.__setattr__(error, "__cause__", cause)
    return error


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
    error: Exception = kind.from_exception_data(title, lines)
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
