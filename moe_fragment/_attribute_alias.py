"""Keeps renamed methods and attributes available under their old names, for backward compatibility."""

import functools
import inspect
from collections.abc import Callable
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


def renamed_fields[Class: type[Any]](**new_names: str) -> Callable[[Class], Class]:
    """Keep the old names of a keyword-only dataclass's fields, given as `old="new"`, as arguments and attributes.

    An old argument overrides the new one, because `dataclasses.replace` passes every field under its new name too.
    """

    def decorate(cls: Class) -> Class:
        initialize = cls.__init__
        signature = inspect.signature(initialize)
        parameters = list(signature.parameters.values())

        @functools.wraps(initialize)
        def accept_old_names(self: object, **fields: Any) -> None:
            for old in new_names.keys() & fields.keys():
                fields[new_names[old]] = fields.pop(old)
            initialize(self, **fields)

        def load_pickle(self: object, state: dict[str, Any]) -> None:
            vars(self).update({new_names.get(name, name): value for name, value in state.items()})

        for old, new in new_names.items():
            setattr(cls, old, Alias(new))
            parameters.append(signature.parameters[new].replace(name=old))
        vars(accept_old_names)["__signature__"] = signature.replace(parameters=parameters)
        cls.__init__ = accept_old_names
        cls.__setstate__ = load_pickle
        return cls

    return decorate
