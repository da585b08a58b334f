"""What users write to choose from a message: JMESPath, within bounds. Pure.

JMESPath has no loops and no recursion, so each expression ends.  It can grow, though: `[@,@]`
behind itself doubles its value each time.  So it is known of each expression how many times its
input it may make, and how much it may do with one message is bounded by that.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any, Final

import jmespath
from jmespath.exceptions import JMESPathError
from jmespath.functions import Functions, signature

TEXT_MAX: Final = 4_096
"""Characters of an expression or a template."""
GROWTH_MAX: Final = 10_000
"""How many times its input an expression may make."""
EFFORT_MAX: Final = 32 << 20
"""Octets of a message times the growth of an expression: at most some seconds of work."""
QUICK_EFFORT: Final = 256 << 10
"""The same; what is more work is done away from the loop."""
RESULT_MAX: Final = 16 << 20
"""Characters that a function may make."""
ERROR_MAX: Final = 300


class ExpressionError(ValueError):
    """It is no expression, or it cannot be used on this message; the text says why."""


class _Bounded(Functions):  # type: ignore[misc]
    """JMESPath's functions; those that make text make no more than `RESULT_MAX` of it."""

    @signature({"types": ["string"]}, {"types": ["array-string"]})  # type: ignore[untyped-decorator]
    def _func_join(self, separator: str, array: list[str]) -> str:
        if len(separator) * len(array) + sum(map(len, array)) > RESULT_MAX:
            raise ExpressionError(
                f"the result of join() in the expression would exceed the limit of {RESULT_MAX} "
                "characters"
            )
        return separator.join(array)

    @signature({"types": []})  # type: ignore[untyped-decorator]
    def _func_to_string(self, value: object) -> str:
        if isinstance(value, str):
            return value
        parts: list[str] = []
        size = 0
        for part in json.JSONEncoder(separators=(",", ":")).iterencode(value):
            parts.append(part)
            size += len(part)
            if size > RESULT_MAX:
                raise ExpressionError(f"to_string() returned more than {RESULT_MAX} characters")
        return "".join(parts)


_OPTIONS: Final = jmespath.Options(custom_functions=_Bounded())


class Expression:
    """One that is known to be well-formed."""

    def __init__(self, text: str) -> None:
        """Take `text`.

        Raises:
            ExpressionError: it is no expression, or may make too much.
        """
        self.text = text
        if len(text) > TEXT_MAX:
            raise ExpressionError(f"an expression must have at most {TEXT_MAX} characters")
        try:
            self._compiled = jmespath.compile(text)
            self.growth = _growth(self._compiled.parsed)
        except JMESPathError as error:
            raise ExpressionError(
                f"the expression {text!r} is not valid JMESPath: {_first_line(error)}"
            ) from None
        except RecursionError:
            raise ExpressionError("the expression is nested too deeply") from None
        self.sees_body = _sees_body(self._compiled.parsed)
        """Whether the body may make a difference; it is not read for nothing."""
        self.has_literal = _has_literal(self._compiled.parsed)
        """Whether its text says more than where to look."""
        if self.growth > GROWTH_MAX:
            raise ExpressionError(
                f"the expression {text!r} is not allowed, because its result could be "
                f"{self.growth} times as large as the message. The limit is {GROWTH_MAX} times"
            )

    def of(self, message: Any, size_bytes: int) -> Any:  # noqa: ANN401 - a value of JSON
        """Return what the expression chooses from a message of so many bytes.

        Raises:
            ExpressionError: it cannot be used on that.
        """
        if self.growth * size_bytes > EFFORT_MAX:
            raise ExpressionError(
                f"the expression {self.text!r} would take too long on a message of {size_bytes} "
                "bytes. Simplify the expression, or send smaller messages"
            )
        try:
            return self._compiled.search(message, options=_OPTIONS)
        except JMESPathError as error:
            raise ExpressionError(
                f"the expression {self.text!r} failed: {_first_line(error)}"
            ) from None
        except (ArithmeticError, TypeError, ValueError, RecursionError) as error:
            raise ExpressionError(f"the expression {self.text!r} failed: {error}") from None


class Template:
    """Text with expressions in braces: `/sensors/{body.id}`; a brace itself is `{{` or `}}`."""

    def __init__(self, text: str) -> None:
        """Take `text`.

        Raises:
            ExpressionError: it has a brace too few, or no expression between two.
        """
        if len(text) > TEXT_MAX:
            raise ExpressionError(f"a template must have at most {TEXT_MAX} characters")
        self.text = text
        self.parts: list[str | Expression] = list(_parts(text))
        chosen = [one for one in self.parts if isinstance(one, Expression)]
        self.sees_body = any(one.sees_body for one in chosen)
        self.has_literal = any(one.has_literal for one in chosen)
        self.growth = sum(one.growth for one in chosen)

    def of(self, message: object, size_bytes: int, quote: Callable[[str], str] = str) -> str:
        """Return the text for a message; `quote` is done to what the expressions give.

        Raises:
            ExpressionError: an expression gives nothing, or what is no single value.
        """
        texts: list[str] = []
        for part in self.parts:
            if isinstance(part, str):
                texts.append(part)
                continue
            value = part.of(message, size_bytes)
            if value is None or isinstance(value, list | dict):
                placeholder = "{" + part.text + "}"
                found = "null" if value is None else "a list or an object"
                raise ExpressionError(
                    f"the placeholder {placeholder} needs a string, a number or a boolean, but "
                    f"got {found}"
                )
            texts.append(quote(value if isinstance(value, str) else json.dumps(value)))
        return "".join(texts)


def _parts(text: str) -> Iterator[str | Expression]:
    plain, at = "", 0
    while at < len(text):
        one = text[at]
        if one in "{}" and text[at + 1 : at + 2] == one:
            plain += one
            at += 2
        elif one == "{":
            end = _end_of_expression(text, at)
            if plain:
                yield plain
            plain = ""
            yield Expression(text[at + 1 : end].strip())
            at = end + 1
        elif one == "}":
            raise ExpressionError(
                f"the template {text!r} has a closing brace without an opening one. For a literal "
                f"brace, write }}}}"
            )
        else:
            plain += one
            at += 1
    if plain:
        yield plain


def _end_of_expression(text: str, start: int) -> int:
    """Return where the brace at `start` is closed; those in quotes do not count."""
    depth, quote, at = 0, "", start
    while at < len(text):
        one = text[at]
        if quote:
            if one == "\\":
                at += 1
            elif one == quote:
                quote = ""
        elif one in "'\"`":
            quote = one
        elif one == "{":
            depth += 1
        elif one == "}":
            depth -= 1
            if not depth:
                return at
        at += 1
    raise ExpressionError(
        f"the template {text!r} has an opening brace without a closing one. For a literal brace, "
        f"write {{{{"
    )


def _growth(node: dict[str, Any]) -> int:
    """Return how many times its input an expression's part may make, or look at.

    Raises:
        ExpressionError: it uses a function that there is not.
    """
    if node["type"] == "function_expression" and node["value"] not in _Bounded.FUNCTION_TABLE:
        raise ExpressionError(f"the expression calls the unknown function {node['value']}()")
    children = [_growth(child) for child in node["children"] if isinstance(child, dict)]
    match node["type"]:
        case "literal":
            return _count(node["value"])
        case (
            "subexpression"
            | "pipe"
            | "index_expression"
            | "projection"
            | "value_projection"
            | "flatten"
            | "expref"
            | "key_val_pair"
            | "not_expression"
        ):
            return _product(children)
        case "filter_projection":
            base, each, condition = children
            return base * (each + condition)
        case "function_expression" if any(one["type"] == "expref" for one in node["children"]):
            return _product(children)
    return max(sum(children), 1)


def _sees_body(node: dict[str, Any]) -> bool:
    """Say whether an expression's part names the body, or means all that there is."""
    kind = node["type"]
    return (
        kind in {"current", "value_projection"}
        or (kind == "field" and node["value"] == "body")
        or any(_sees_body(child) for child in node["children"] if isinstance(child, dict))
    )


def _has_literal(node: dict[str, Any]) -> bool:
    return node["type"] == "literal" or any(
        _has_literal(child) for child in node["children"] if isinstance(child, dict)
    )


def _product(numbers: list[int]) -> int:
    product = 1
    for number in numbers:
        product = min(product * number, GROWTH_MAX**2)
    return product


def _count(value: object) -> int:
    """Return how many values are in a literal."""
    if isinstance(value, dict):
        value = list(value.values())
    return 1 + sum(map(_count, value)) if isinstance(value, list) else 1


def _first_line(error: Exception) -> str:
    """Return what an error says, without what it quotes at length."""
    text = str(error).partition("\n")[0]
    return text if len(text) <= ERROR_MAX else f"{text[:ERROR_MAX]}…"
