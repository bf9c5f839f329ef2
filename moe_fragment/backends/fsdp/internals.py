"""Access to the parts of FSDP2 that have no public interface."""

from __future__ import annotations

from typing import Any

from torch.distributed.fsdp import FSDPModule

from moe_fragment.models.fsdp_support import COMPUTE_DTYPE


def parameter_groups(unit: FSDPModule) -> list[Any]:
    """Return the `FSDPParamGroup` objects of one `fully_shard` call, which hold the call's options."""
    state: Any = unit._get_fsdp_state()
    if hasattr(state, "_fsdp_param_groups"):
        return list(state._fsdp_param_groups)
    return [state._fsdp_param_group] if state._fsdp_param_group else []  # older versions have at most one


def finish_initialization(root: FSDPModule) -> None:
    """Run the initialization that FSDP defers to the first forward pass, and that may reallocate the shards."""
    root._get_fsdp_state()._lazy_init()


def record_compute_dtypes(unit: FSDPModule) -> None:
    """Make `compute_dtype` report the mixed precision policy of the unit's parameters."""
    for group in parameter_groups(unit):
        for parameter in group.fsdp_params:
            if parameter.param_dtype is not None:
                setattr(parameter.sharded_param, COMPUTE_DTYPE, parameter.param_dtype)
