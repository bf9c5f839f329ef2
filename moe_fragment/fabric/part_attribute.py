"""A typed, writable property for state that one part of a composed object owns."""

from __future__ import annotations

from typing import Any


class PartAttribute[T]:
    """A class attribute that reads and writes `instance.<part>.<name>`."""

    def __init__(self, part: str, name: str) -> None:
        self._part = part
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> T:
        value: Any = self if instance is None else getattr(getattr(instance, self._part), self._name)
        return value

    def __set__(self, instance: object, value: T) -> None:
        setattr(getattr(instance, self._part), self._name, value)

    def __delete__(self, instance: object) -> None:
        delattr(getattr(instance, self._part), self._name)
