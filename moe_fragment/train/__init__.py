"""The recipe trainer: DeepSpeed engines, training steps, checkpoints, fault tolerance and export."""

from functools import partial

from moe_fragment import _aliases

__getattr__ = partial(_aliases.moved_submodule, __name__)
