"""Builds the sides of a comparison in worker processes: this package's trainer, or a peer's model in a plain loop."""

from __future__ import annotations

import gc
import importlib
import importlib.util
from typing import TYPE_CHECKING, Any, Protocol

from benchmarks.workers import Workers
from moe_fragment import Recipe
from moe_fragment.launch.processes import free_port
from moe_fragment.settings.deepspeed import is_bf16

if TYPE_CHECKING:
    import torch

    from benchmarks.train.peer_loop import Peer

PRETRAINING_PEERS = ("plain", "transformers", "torchtitan")
"""Each has a module `peer_NAME` with the functions `check_config` and `build_peer`."""
LORA_PEERS = ("peft", "peft-liger")
_OPTIONAL_PACKAGES = {"torchtitan": "torchtitan", "peft-liger": "liger_kernel"}
_VOCABULARY_ALIGNMENT = 128


class Loop(Protocol):
    """One rank of a side."""

    recipe: Recipe
    model: Any
    embedding: torch.nn.Module
    """The module with which each forward pass begins."""
    device: torch.device
    warmup_steps: int
    """The steps in which it compiles, and allocates its optimizer's state."""
    warnings: list[str]

    def step(self) -> float:
        """Run one optimizer step, and return its loss."""


def start_trainer(workers: Workers, recipe: Recipe) -> None:
    """Make each worker keep the `Loop` of one of the recipe's ranks."""
    workers.create(_build_trainer, recipe, free_port())


def start_peer(workers: Workers, recipe: Recipe, name: str, *, is_compiled: bool = True) -> None:
    """Make a single worker keep the `Loop` of a peer. LoRA peers are never compiled."""
    workers.create(_build_peer_loop, recipe, name, is_compiled)


def warm_up(loop: Loop) -> float:
    """Run the warm-up steps, and return the loss of the first."""
    losses = [loop.step() for _ in range(loop.warmup_steps)]
    return losses[0]


def missing_package(peer: str) -> str | None:
    """Return the package that a peer needs, if it is not installed."""
    package = _OPTIONAL_PACKAGES.get(peer)
    return package if package is not None and importlib.util.find_spec(package) is None else None


def peer_module(name: str) -> Any:
    """Import one of `PRETRAINING_PEERS`."""
    return importlib.import_module(f"benchmarks.train.peer_{name}")


def _build_trainer(rank: int, recipe: Recipe, port: int) -> Loop:
    from benchmarks.train.recipe_loop import RecipeLoop

    gc.freeze()  # A launched rank also hides its imports from the collector.
    return RecipeLoop(recipe, rank, port)


def _build_peer_loop(_rank: int, recipe: Recipe, name: str, is_compiled: bool) -> Loop:
    import torch._inductor.config

    from benchmarks.train.peer_loop import PeerLoop

    gc.freeze()
    cluster = recipe.fleet().clusters[0]
    device = torch.device("cpu" if cluster.accelerator == "cpu" else "cuda:0")
    dtype = torch.bfloat16 if is_bf16(recipe.deepspeed_config(cluster.name)) else torch.float32
    if device.type == "cpu":
        torch._inductor.config.compile_threads = 1
    torch.manual_seed(recipe.model.seed)
    if name in LORA_PEERS:
        from benchmarks.train.peer_peft import build_peer

        peer = build_peer(recipe.model, device, dtype, uses_liger=name == "peft-liger")
    else:
        peer = _new_model(recipe, name, device, dtype, is_compiled)
    return PeerLoop(recipe, peer, is_compiled=is_compiled)


def _new_model(
    recipe: Recipe, name: str, device: torch.device, dtype: torch.dtype, is_compiled: bool
) -> Peer:
    from moe_fragment import FragmentMoeForCausalLM
    from moe_fragment.train.model_builder import configuration_of

    config = configuration_of(recipe)
    config.vocab_size += -config.vocab_size % _VOCABULARY_ALIGNMENT  # Tensor cores need aligned rows.
    with device:
        state = FragmentMoeForCausalLM._from_config(config, dtype=dtype).state_dict()
        peer: Peer = peer_module(name).build_peer(config, state, is_compiled=is_compiled)
    return peer
