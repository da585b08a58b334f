"""An app's configuration: where settings come from, and which value counts.

An assignment, `conf.update` and the app's arguments win over `config_from_object`, and that wins
over the defaults. The environment's URLs win over all but an assignment. A configuration object is
read whenever a setting is needed, so that a test may change it, for example by Django's
`override_settings`.
"""

from __future__ import annotations

import importlib
import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from itertools import chain
from typing import Any, Final

from leveret.client.address import without_password

from .exceptions import ImproperlyConfigured
from .settings import SETTINGS, converted, known_name, likely_meant

log = logging.getLogger("leveret.tasks")

_SECRET: Final = re.compile(r"API|TOKEN|KEY|SECRET|PASS|SIGNATURE|DATABASE", re.IGNORECASE)
MASK: Final = "********"


_MISSING: Final = object()


class Source:
    """An object, a module or a mapping with settings, and with other names.

    written: the thing itself, or its name. namespace: settings begin with it, as `CELERY_` in
    Django's settings; without one, the names of Celery before 4 count, too.

    Raises:
        ImportError: there is no such module. ImproperlyConfigured: a value isn't valid.
    """

    def __init__(self, written: object, namespace: str | None = None) -> None:
        self._found = named(written) if isinstance(written, str) else written
        self._mapping = self._found if isinstance(self._found, Mapping) else None
        self._prefix = f"{namespace.rstrip('_').upper()}_" if namespace else ""
        self._converted: dict[str, tuple[object, object]] = {}
        self._names: dict[str, str] = {}
        """How the source writes each setting."""
        self._unknown: dict[str, str] = {}
        """Names that are nearly those of settings."""
        for word in self._words():
            name = self._setting(word)
            known = self._names.get(name)
            if known is not None and self._read(known) != self._read(word):
                log.warning(
                    "%s and %s are two names for the same setting, but have different values. The "
                    "app uses the value of %s",
                    known,
                    word,
                    known,
                )
            self._names.setdefault(name, word)
        for word, meant in self._unknown.items():
            if meant not in self._names:
                right = f"{self._prefix}{meant.upper()}" if self._prefix else meant
                log.warning("there is no setting %s: did you mean %s?", word, right)
        for name in self._names:  # a wrong value is reported now, and not first when it is needed
            self.get(name)

    def _words(self) -> Iterable[str]:
        found = self._found if isinstance(self._found, Mapping) else dir(self._found)
        words = [one for one in found if isinstance(one, str) and not one.startswith("_")]
        return sorted((one for one in words if one.startswith(self._prefix)), key=str.isupper)

    def _setting(self, word: str) -> str:
        """Return the setting that a name means, or the name itself."""
        name = word.removeprefix(self._prefix).lower() if self._prefix else known_name(word)
        if name not in SETTINGS:
            meant = known_name(word) or likely_meant(name or word)
            if meant is not None:
                self._unknown[word] = meant
        return name or word

    def _read(self, word: str) -> object:
        if self._mapping is not None:
            return self._mapping.get(word, _MISSING)
        return getattr(self._found, word, _MISSING)

    def get(self, name: str) -> object:
        """Return the value that a setting has now, `_MISSING` if it has none."""
        word = self._names.get(name) or (f"{self._prefix}{name.upper()}" if self._prefix else name)
        value = self._read(word)
        if value is _MISSING and name == "timezone":
            value = self._read("TIME_ZONE")  # Django's, as in Celery
        if value is _MISSING:
            return value
        known = self._converted.get(name)
        if known is None or known[0] is not value:
            known = self._converted[name] = value, converted(name, value)
        return known[1]

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)


_NOTHING: Final = Source({})


class Configuration(MutableMapping[str, Any]):
    """The settings of an app, as attributes and as items.

    before_reading: called before a source is read, to which it may add. before_schedule: called
    before `beat_schedule` is read, to which it may add.

    Examples:
        >>> conf = Configuration()
        >>> conf.update(task_serializer="json", result_expires=3600)
        >>> conf.result_expires
        3600.0
        >>> conf["task_default_queue"]
        'celery'
    """

    def __init__(
        self,
        before_reading: Callable[[], object] = dict,
        before_schedule: Callable[[], object] = dict,
    ) -> None:
        self._set: dict[str, object]
        self._own: dict[str, dict[str, Any]]
        object.__setattr__(self, "_before_reading", before_reading)
        object.__setattr__(self, "_before_schedule", before_schedule)
        object.__setattr__(self, "_set", {})
        object.__setattr__(self, "_pinned", set())
        object.__setattr__(self, "_own", {})
        object.__setattr__(self, "_source", _NOTHING)
        object.__setattr__(self, "_defaults", [])
        object.__setattr__(self, "_unread", [])
        object.__setattr__(self, "_waiting", [])

    def read_later(self, source: object, *, namespace: str | None = None) -> None:
        """Take settings from a source, in place of an earlier one, when the first is needed."""
        self._unread[:] = [(source, namespace)]

    def add_defaults(self, source: object) -> None:
        """Take settings that nothing else sets from a source, which a function may return."""
        is_later = callable(source) and not isinstance(source, type)
        make: Any = source if is_later else lambda: source
        self.when_read(lambda: self._defaults.append(Source(make())))

    def _from_sources(self, name: str) -> object:
        found = self._source.get(name)
        for source in self._defaults:
            if found is _MISSING:
                found = source.get(name)
        return found

    def when_read(self, action: Callable[[], object]) -> None:
        """Call a function before somebody gets the next setting."""
        self._waiting.append(action)

    def _load(self) -> None:
        if self._unread:
            self._before_reading()
            source, namespace = self._unread.pop()
            object.__setattr__(self, "_source", Source(source, namespace))
        while self._waiting:
            self._waiting.pop(0)()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            return object.__getattribute__(self, name)
        try:
            return self[name]
        except KeyError:
            raise AttributeError(f"there is no setting {name!r}") from None

    def __setattr__(self, name: str, value: object) -> None:
        self[name] = value

    def __getitem__(self, name: str) -> Any:
        if name == "beat_schedule":
            self._before_schedule()
        if self._unread or self._waiting:
            self._load()
        if name not in SETTINGS:
            name = known_name(name) or name
        if name in self._set:
            return self._set[name]
        found = self._from_sources(name)
        if found is not _MISSING:
            return found
        default = SETTINGS[name].default
        # Programs add to what they get, and other apps are not to have that.
        return self._own.setdefault(name, dict(default)) if type(default) is dict else default

    def __setitem__(self, name: str, value: object) -> None:
        known = known_name(name)
        if known is None and (meant := likely_meant(name)) is not None:
            log.warning("there is no setting %s: did you mean %s?", name, meant)
        self._set[known or name] = converted(known or name, value)

    def pin(self, name: str, value: object) -> None:
        """Set a value that only an assignment changes, and `update` doesn't."""
        self[name] = value
        self._pinned.add(name)

    def update(self, values: Any = (), /, **more: object) -> None:
        """Set several settings, except those that are pinned."""
        for name, value in dict(values, **more).items():
            if known_name(name) not in self._pinned:
                self[name] = value

    def __delitem__(self, name: str) -> None:
        del self._set[known_name(name) or name]

    def __iter__(self) -> Iterator[str]:
        self._load()
        return iter(dict.fromkeys(chain(SETTINGS, self._source, *self._defaults, self._set)))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def find_value_for_key(self, name: str, namespace: str = "celery") -> Any:
        """Return a setting by the two parts of its name, such as "extended" and "result"."""
        return self.get(f"{namespace}_{name}".lower(), self.get(name.lower()))

    def is_set(self, name: str) -> bool:
        """Whether somebody has set it."""
        self._load()
        return name in self._set or self._from_sources(name) is not _MISSING

    @property
    def changes(self) -> dict[str, object]:
        """The settings that somebody has set."""
        return {name: self[name] for name in self if self.is_set(name)}

    def without_effect(self) -> list[str]:
        """Return the settings that somebody has changed, and that nothing here asks for."""
        return [
            name
            for name, setting in SETTINGS.items()
            if not setting.is_used and self.is_set(name) and self[name] != setting.default
        ]

    def table(self, *, with_defaults: bool = False, censored: bool = True) -> dict[str, object]:
        """Return the settings for people: what is secret is masked.

        Examples:
            >>> conf = Configuration()
            >>> conf.broker_url = "amqp://ann:geheim@localhost//"
            >>> conf.table()
            {'broker_url': 'amqp://ann:********@localhost//'}
        """
        names = list(self) if with_defaults else [name for name in self if self.is_set(name)]
        return {
            name: _masked(name, self[name]) if censored else self[name] for name in sorted(names)
        }

    def humanize(self, *, with_defaults: bool = False, censored: bool = True) -> str:
        """Return `table` as lines."""
        table = self.table(with_defaults=with_defaults, censored=censored)
        return "\n".join(f"{name}: {value!r}" for name, value in table.items())


def _masked(name: str, value: object) -> object:
    if isinstance(value, Mapping):
        return {key: _masked(str(key), inner) for key, inner in value.items()}
    if isinstance(value, str) and "://" in value:
        return ";".join(without_password(one, MASK) for one in value.split(";"))
    if isinstance(value, list | tuple):
        return type(value)(_masked(name, inner) for inner in value)
    return MASK if _SECRET.search(name) and isinstance(value, str | bytes) else value


def named(name: str) -> Any:
    """Return a module, or something in it: `module:name` or `package.module.Name`.

    Raises:
        ImportError: there is none.
    """
    module, _, attribute = name.partition(":")
    try:
        found: object = importlib.import_module(module)
    except ModuleNotFoundError as error:
        parent, _, last = module.rpartition(".")
        if not parent or not module.startswith(error.name or "\0"):
            raise ImportError(f"there is no module {name!r}: {error}") from error
        found, attribute = importlib.import_module(parent), last
    for part in attribute.split(".") if attribute else ():
        try:
            found = getattr(found, part)
        except AttributeError:
            raise ImportError(
                f"cannot import {name!r}, because the module {module!r} has no attribute {part!r}"
            ) from None
    return found


def from_environment(name: str) -> str:
    """Return the module that an environment variable names.

    Raises:
        ImproperlyConfigured: it is not set.
    """
    found = os.environ.get(name, "").strip()
    if not found:
        raise ImproperlyConfigured(
            f"the environment variable {name} is not set: set it to a configuration module, such "
            f"as {name}=celeryconfig"
        )
    return found


def _attribute(name: str, default: object) -> property:
    """Return the attribute for a setting. A task reads twenty, and `__getattr__` is slow."""

    def get(conf: Configuration) -> Any:
        if conf._source is not _NOTHING or conf._unread or conf._defaults or conf._waiting:
            return conf[name]
        return conf._set.get(name, default)

    return property(get)


for _name, _setting in SETTINGS.items():
    if not isinstance(_setting.default, dict):
        setattr(Configuration, _name, _attribute(_name, _setting.default))
