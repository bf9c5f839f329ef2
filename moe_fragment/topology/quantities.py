"""Config sections whose values have units in YAML and are stored in bytes and seconds.

A field with a unit is annotated with a `UnitFormat`. All other fields are read and written unchanged.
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
class UnitFormat:
    """Describes how a numeric field is named, parsed and formatted in YAML."""

    name: str
    """The field's name in YAML. It has no unit suffix because the value carries the unit."""
    parse: Callable[[object], float]
    exact: Callable[[float], Any]
    """Formats a number so that `parse` returns exactly the same number."""


def rate_as(name: str) -> UnitFormat:
    """Return the annotation for a config field that holds a data rate.

    In YAML, the field has the key `name` and a value such as `5 Gbit/s`. It is stored in bytes per second.
    """
    return UnitFormat(name, parse_rate, exact_rate)


def duration_as(name: str) -> UnitFormat:
    """Return the annotation for a config field that holds a duration.

    In YAML, the field has the key `name` and a value such as `30 ms`. It is stored in seconds.
    """
    return UnitFormat(name, parse_duration, exact_duration)


def size_as(name: str) -> UnitFormat:
    """Return the annotation for a config field that holds a nonzero size.

    In YAML, the field has the key `name` and a value such as `64 MiB`. It is stored in bytes.
    """

    def parse(text: object) -> float:
        size = parse_size(text)
        if size == 0:
            raise ValueError("expected a size above zero")
        return size

    return UnitFormat(name, parse, exact_size)


def fraction_as(name: str) -> UnitFormat:
    """Return the annotation for a config field that holds a fraction.

    In YAML, the field has the key `name` and a value such as `0.1 %`. It is stored as a number between 0 and 1.
    """
    return UnitFormat(name, parse_fraction, exact_fraction)


class UnitSection(Section):
    """A config section whose YAML values have units, such as `30 ms` or `5 Gbit/s`.

    `read` builds the section from a YAML mapping, and `write` converts the section back.
    """

    @classmethod
    def read(cls, form: object, **known: Any) -> Self:
        """Build the section from a parsed YAML mapping. `known` supplies additional, already converted field values.

        Raises:
            FieldError: the mapping is invalid. The error holds the field's path.
        """
        attributes = dict(zip(yaml_names(cls), cls.model_fields, strict=True))
        values: Any = form
        if isinstance(form, Mapping):
            values = dict(known)
            for key, value in form.items():
                if key not in attributes:
                    raise FieldError(str(key), f"unknown field{suggestion(key, set(attributes))}")
                values[attributes[key]] = _read(value, cls.model_fields[attributes[key]], key)
        try:
            return cls.model_validate(values)
        except ValidationError as error:
            path, message = locate(error)
            raise FieldError(
                {name: key for key, name in attributes.items()}.get(path, path), message
            ) from None

    def write(self) -> dict[str, Any]:
        """Return the section as a YAML mapping that `read` accepts, omitting default values."""
        form: dict[str, Any] = {}
        for name, field in type(self).model_fields.items():
            value = getattr(self, name)
            if field.is_required() or value != field.get_default(call_default_factory=True):
                form[_yaml_name(name, field)] = _write(value, field)
        return form


def yaml_names(form: type[UnitSection]) -> list[str]:
    """Return the YAML names of a section's fields."""
    return [_yaml_name(name, field) for name, field in form.model_fields.items()]


def prefix_error(prefix: str, error: FieldError) -> FieldError:
    """Return the error with its field path prefixed by the enclosing section's path."""
    inner = f".{error.field}" if error.field and not error.field.startswith("[") else error.field
    return FieldError(f"{prefix}{inner}", error.message)


def _yaml_name(name: str, field: FieldInfo) -> str:
    quantity = _quantity(field)
    return quantity.name if quantity else name


def _quantity(field: FieldInfo) -> UnitFormat | None:
    return next((item for item in field.metadata if isinstance(item, UnitFormat)), None)


def _nested_section(annotation: Any) -> type[UnitSection] | None:
    """Return the `UnitSection` class within a type annotation, such as an optional or a tuple, if there is one."""
    if isinstance(annotation, type) and issubclass(annotation, UnitSection):
        return annotation
    return next((section for inner in get_args(annotation) if (section := _nested_section(inner))), None)


def _read(value: Any, field: FieldInfo, key: str) -> Any:
    quantity, section = _quantity(field), _nested_section(field.annotation)
    if value is None:
        return None
    if quantity is not None:
        try:
            return quantity.parse(value)
        except FieldError as error:
            raise prefix_error(key, error) from None
        except ValueError as error:
            raise FieldError(key, str(error)) from None
    if section is None:
        return value
    if not isinstance(value, list):
        return _read_section(section, value, key)
    return tuple(_read_section(section, entry, f"{key}[{index}]") for index, entry in enumerate(value))


def _read_section(section: type[UnitSection], value: Any, prefix: str) -> UnitSection:
    try:
        return section.read(value)
    except FieldError as error:
        raise prefix_error(prefix, error) from None


def _write(value: Any, field: FieldInfo) -> Any:
    quantity = _quantity(field)
    if quantity is not None:
        return quantity.exact(value)
    if isinstance(value, tuple):
        return [_write(entry, field) for entry in value]
    if isinstance(value, UnitSection):
        return value.write()
    return value.model_dump(exclude_none=True) if isinstance(value, Section) else value
