"""Keeps renamed methods and attributes available under their old names, for backward compatibility."""

from typing import Any


class Alias:
    """A class attribute that forwards reads and writes to the attribute named `target`."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.__doc__ = f"Alias of `{target}`."

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return getattr(owner, self.target, self) if instance is None else getattr(instance, self.target)

    def __set__(self, instance: object, value: Any) -> None:
        setattr(instance, self.target, value)

    def __delete__(self, instance: object) -> None:
        delattr(instance, self.target)
