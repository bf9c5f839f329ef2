"""Configuration errors, worded to name the file, the field and the expected value."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from pydantic import ValidationError

NAME = r"^[A-Za-z0-9][A-Za-z0-9_.-]*$"
"""Pattern for run and cluster names, which are also used as directory names."""
NAME_RULE = "letters, digits, '_', '.' and '-', a letter or digit first"


class ConfigError(ValueError):
    """An invalid configuration. The message is a single line that can be shown to the user as is."""


class FieldError(ValueError):
    """A validation error that names the offending field, for validators that check several fields together."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(f"{field}: {message}")
        self.field = field
        self.message = message


def explain(error: ValidationError, where: str, within: str = "") -> str:
    """Format the first validation problem, as in ``topology.yaml: links[0].bandwidth: expected ..., got 5``.

    ``where`` names the file. ``within`` is the dotted path of the validated section in that file.
    """
    return ": ".join(part for part in (where, *locate(error, within)) if part)


def locate(error: ValidationError, within: str = "") -> tuple[str, str]:
    """Return (field path, message) for the first problem in a validation error.

    The path is dotted, as in ``train.steps``. ``within`` is the path of the enclosing section and is added as a prefix.
    """
    problems = error.errors(include_url=False)
    # A list with a bad entry is also reported as too short, because the bad one does not count.
    bad = {problem["loc"][:length] for problem in problems for length in range(len(problem["loc"]))}
    problems = [
        problem for problem in problems if problem["type"] != "too_short" or problem["loc"] not in bad
    ]
    # An unknown field is most often the misspelt name of one that is then reported as missing.
    problems.sort(key=lambda problem: problem["type"] == "missing")
    first = problems[0]
    path, message = _path(first["loc"], within), _message(first)
    cause = first.get("ctx", {}).get("error")
    if isinstance(cause, FieldError):
        path = f"{path}.{cause.field}" if path else cause.field
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    return path, message + more


def _path(loc: tuple[int | str, ...], within: str) -> str:
    path = within
    for part in loc:
        if isinstance(part, int):
            path += f"[{part}]"
        elif not re.search(r"[\[(]", part):  # Skip validator labels such as "function-before[..]"
            path += f".{part}" if path else part
    return path


def _message(problem: Any) -> str:
    context, got = problem.get("ctx", {}), f", got {describe_value(problem['input'])}"
    match problem["type"]:
        case "value_error":
            cause = context["error"]
            return cause.message if isinstance(cause, FieldError) else str(cause)
        case "assertion_error":
            return str(context["error"])
        case "missing":
            return "required, but not given"
        case "extra_forbidden":
            return "unknown field"
        case "greater_than_equal":
            return f"expected at least {context['ge']}{got}"
        case "greater_than":
            return f"expected more than {context['gt']}{got}"
        case "less_than_equal":
            return f"expected at most {context['le']}{got}"
        case "less_than":
            return f"expected less than {context['lt']}{got}"
        case "literal_error" | "enum":
            return f"expected {context['expected']}{got}"
        case "too_short":
            return f"expected at least {_entries(context['min_length'])}, got {context['actual_length']}"
        case "too_long":
            return f"expected at most {_entries(context['max_length'])}, got {context['actual_length']}"
        case "string_too_short":
            return f"expected text that is not empty{got}"
        case "string_pattern_mismatch":
            like = NAME_RULE if context["pattern"] == NAME else f"text like {context['pattern']}"
            return f"expected {like}{got}"
        case "int_type" | "int_parsing" | "int_from_float":
            return f"expected a whole number{got}{_number_hint(problem['input'])}"
        case "float_type" | "float_parsing":
            return f"expected a number{got}{_number_hint(problem['input'])}"
        case "bool_type" | "bool_parsing":
            return f"expected true or false{got}"
        case "string_type":
            return f"expected text{got}"
        case "tuple_type" | "list_type" | "set_type":
            return f"expected a list{got}"
        case "model_type" | "model_attributes_type" | "dict_type" | "mapping_type":
            return f"expected a mapping of fields{got}"
        case _:
            message = problem["msg"]
            return f"{message[:1].lower()}{message[1:]}{got}"


def _number_hint(value: object) -> str:
    looks_numeric = isinstance(value, str) and re.fullmatch(r"-?\d[\d_,. ]*(e[-+]?\d+)?", value)
    return "; write it without quotes, commas or underscores" if looks_numeric else ""


def _entries(number: int) -> str:
    return f"{number} entry" if number == 1 else f"{number} entries"


def describe_value(value: object) -> str:
    """Describe a value briefly, for an error message."""
    if value is None:
        return "nothing"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, Mapping):
        return "a mapping"
    if isinstance(value, (list, tuple)):
        return "a list"
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."


def match_case(value: Any, choices: Iterable[object]) -> Any:
    """Return the one choice that equals `value` apart from case and surrounding spaces, or else `value` itself."""
    if not isinstance(value, str):
        return value
    matches = {
        choice for choice in choices if isinstance(choice, str) and choice.lower() == value.strip().lower()
    }
    return matches.pop() if len(matches) == 1 else value


def suggestion(name: object, known: set[str], display: Callable[[str], str] = str) -> str:
    """Return a hint to append to an error message about an unknown `name`.

    The hint suggests the closest name in `known`, or lists all known names if none is close. `display` converts a known
    name to the spelling shown to the user.
    """
    shown = {spelling: display(key) for key in known for spelling in (key, display(key))}
    if close := difflib.get_close_matches(str(match_case(name, shown)), shown, n=1):
        return f", did you mean '{shown[close[0]]}'?"
    return f", expected one of {', '.join(sorted(set(shown.values())))}"
