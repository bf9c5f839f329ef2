"""Tests a script's outer optimizer before training, because its faults would otherwise give a wrong model silently."""

from __future__ import annotations

import torch

from moe_fragment.schema import ConfigError
from moe_fragment.settings.strategies import STRATEGIES
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.magnitude import MAX_MAGNITUDE, is_exploded
from moe_fragment.sync.outer_optimizer import OuterOptimizer, OuterState
from moe_fragment.sync.state import checksum

_ELEMENTS = 1001
_SMALL_CHUNK = 7
"""Fewer elements than a processor's vector registers hold, so that fused operators take another code path."""
_STEPS = 3


def check_outer_optimizer(optimizer: object, config: SyncConfig, device: torch.device) -> str:
    """Raise `ConfigError` unless the run can use `optimizer`. Return a description that all clusters must share.

    The description has a checksum of the optimizer's results on `device`, so it covers the hyperparameters.
    """
    if optimizer is None:
        return "that of sync.outer"
    if not isinstance(optimizer, OuterOptimizer):
        raise _error(f"must be an instance of a subclass of moe_fragment.OuterOptimizer, got {optimizer!r}")
    if "outer" not in config.traits.options:
        names = [name for name, strategy in STRATEGIES.items() if "outer" in strategy.options]
        raise _error(
            f"has no effect with {config.traits.label}; set sync.strategy to one of {', '.join(names)}"
        )
    if config.outer != SyncConfig(strategy=config.strategy, preset=config.preset).outer:
        raise _error("replaces the optimizer of sync.outer; remove sync.outer")
    state_names = optimizer.state_names
    if not _are_valid_names(state_names):
        raise _error(
            f"state_names must be a tuple of distinct identifiers other than 'weight', got {state_names!r}"
        )
    try:
        result = _train(optimizer, _ELEMENTS, device)
    except KeyError as error:
        raise _error(
            f"raised KeyError({error}); its state has only the state_names {state_names!r}"
        ) from error
    if is_exploded(result):
        raise _error(
            f"gave a weight or state that is NaN or beyond {MAX_MAGNITUDE:g}; a gradient can be exactly 0"
        )
    if torch.equal(result[0], _test_values()[0]):
        raise _error("did not change the weights; update them in place, as in weights.sub_(...)")
    if not torch.equal(
        result, _train(optimizer, _SMALL_CHUNK if optimizer.is_elementwise else _ELEMENTS, device)
    ):
        raise _error(
            "gave other results for the same weights in other chunks, so the clusters would diverge. Treat each "
            "element on its own, change only the weights and the state, and avoid fused operators such as lerp_"
        )
    return f"{type(optimizer).__name__} with test result {checksum(result.view(-1), 0) % 2**32:08x}"


def _are_valid_names(names: object) -> bool:
    if not isinstance(names, tuple | list):
        return False
    valid = {name for name in names if isinstance(name, str) and name.isidentifier() and name != "weight"}
    return len(valid) == len(names)


def _train(optimizer: OuterOptimizer, chunk: int, device: torch.device) -> torch.Tensor:
    """Take a few outer steps in chunks of the given size. Return the weights, and below them the state, as rows."""
    results = []
    for weights, *gradients in _test_values().split(chunk, dim=1):
        state = OuterState()
        for gradient in gradients:
            state.step(optimizer, weights, gradient, device)
        results.append(torch.stack([weights, *state.tensors.values()]))
    return torch.cat(results, dim=1)


def _test_values() -> torch.Tensor:
    """Return weights and a gradient per step, as rows. Unlike `randn`, integers are equal on all processors."""
    generator = torch.Generator().manual_seed(0)
    integers = torch.randint(-(2**23), 2**23, (1 + _STEPS, _ELEMENTS), generator=generator, device="cpu")
    integers[1:, 0] = 0
    return integers.float().mul_(2.0**-26)


def _error(problem: str) -> ConfigError:
    return ConfigError(f"FleetManager.prepare: outer_optimizer {problem}")
