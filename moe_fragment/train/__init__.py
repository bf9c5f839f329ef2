"""The recipe trainer: builds the data and model of a recipe and trains them through `FleetManager`."""

from functools import partial

from moe_fragment import _aliases

__getattr__ = partial(_aliases.moved_submodule, __name__)
