"""Sections that people write with units and that are held in bytes and seconds, declared once for both.

A quantity says beside its type how it is written (`Written`); all other fields are written as they are held.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self, get_args

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from moe_fragment.schema import FieldError, Section, locate, suggestion
from moe_fragment.units import (
    exact_duration,
    exact_fraction,
    exact_rate,
    exact_size,
    parse_duration,
    parse_fraction,
    parse_rate,
    parse_size,
)


@dataclass(frozen=True)
class Written:
    """How a quantity is written."""

    name: str
    """Name of the field in a file, which leaves the unit to the value."""
    parse: Callable[[object], float]
    exact: Callable[[float], Any]
    """The reverse, which reads back as the same number."""


def rate_as(name: str) -> Written:
    """Bytes per second, such as `5 Gbit/s`."""
    return Written(name, parse_rate, exact_rate)


def duration_as(name: str) -> Written:
    """Seconds, such as `30 ms`."""
    return Written(name, parse_duration, exact_duration)


def size_as(name: str) -> Written:
    """Bytes, such as `64 MiB`; never none."""

    def parse(text: object) -> float:
        found = parse_size(text)
        if found == 0:
            raise ValueError("expected a size above zero")
        return found

    return Written(name, parse, exact_size)


def fraction_as(name: str) -> Written:
    """A part of one, such as `0.1 %`."""
    return Written(name, parse_fraction, exact_fraction)


class Form(Section):
    """A section with quantities; `read` and `write` translate between it and its mapping in a file."""

    @classmethod
    def read(cls, form: object, **known: Any) -> Self:
        """The section that a mapping says.

        Args:
            form: as parsed from YAML.
            known: fields that are not in it, as they are held.

        Raises:
            FieldError: it says no such section; with the path inside it and what was expected.
        """
        held = dict(zip(written_names(cls), cls.model_fields, strict=True))
        values: Any = form
        if isinstance(form, Mapping):
            values = dict(known)
            for key, value in form.items():
                if key not in held:
                    raise FieldError(str(key), f"unknown field{suggestion(key, set(held))}")
                values[held[key]] = _read(value, cls.model_fields[held[key]], key)
        try:
            return cls.model_validate(values)
        except ValidationError as error:
            path, message = locate(error)
            raise FieldError({name: key for key, name in held.items()}.get(path, path), message) from None

    def write(self) -> dict[str, Any]:
        """The mapping, which reads back as an equal section; what is at its default is left out."""
        form: dict[str, Any] = {}
        for name, field in type(self).model_fields.items():
            value = getattr(self, name)
            if field.is_required() or value != field.get_default(call_default_factory=True):
                form[_written(name, field)] = _write(value, field)
        return form


def written_names(form: type[Form]) -> list[str]:
    """The fields of a form, as people write them."""
    return [_written(name, field) for name, field in form.model_fields.items()]


def inside(place: str, error: FieldError) -> FieldError:
    """The same error, seen from the section around it."""
    inner = f".{error.field}" if error.field and not error.field.startswith("[") else error.field
    return FieldError(f"{place}{inner}", error.message)


def _written(name: str, field: FieldInfo) -> str:
    quantity = _quantity(field)
    return quantity.name if quantity else name


def _quantity(field: FieldInfo) -> Written | None:
    return next((found for found in field.metadata if isinstance(found, Written)), None)


def _part(annotation: Any) -> type[Form] | None:
    """The class of forms inside a field, alone or in a tuple."""
    if isinstance(annotation, type) and issubclass(annotation, Form):
        return annotation
    return next((part for inner in get_args(annotation) if (part := _part(inner))), None)


def _read(value: Any, field: FieldInfo, key: str) -> Any:
    quantity, part = _quantity(field), _part(field.annotation)
    if value is None:
        return None
    if quantity is not None:
        try:
            return quantity.parse(value)
        except FieldError as error:
            raise inside(key, error) from None
        except ValueError as error:
            raise FieldError(key, str(error)) from None
    if part is None:
        return value
    if not isinstance(value, list):
        return _read_part(part, value, key)
    return tuple(_read_part(part, entry, f"{key}[{index}]") for index, entry in enumerate(value))


def _read_part(part: type[Form], value: Any, place: str) -> Form:
    try:
        return part.read(value)
    except FieldError as error:
        raise inside(place, error) from None


def _write(value: Any, field: FieldInfo) -> Any:
    quantity = _quantity(field)
    if quantity is not None:
        return quantity.exact(value)
    if isinstance(value, tuple):
        return [_write(entry, field) for entry in value]
    if isinstance(value, Form):
        return value.write()
    return value.model_dump(exclude_none=True) if isinstance(value, Section) else value
