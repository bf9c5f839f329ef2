"""No rank needs memory for the full model to initialize, train, save, resume or export.

The tests measure the peak increase of each process's resident memory, as reported by the kernel.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.fleet.harness import Fleets, Rank
from tests.train.runs import recipe_for, train

SIZES = (4, 4)
MODEL = {
    "hidden_size": 256,
    "num_hidden_layers": 16,
    "num_experts": 16,
    "moe_intermediate_size": 256,
    "head_dim": 8,
}
"""Many small layers and a small trunk. The gathered layers in flight add a varying amount to a rank's peak, and each
cluster holds the whole trunk; both must be small beside the sharded experts for the limit to have a safe margin."""
PLACEMENT = {"policy": "manual", "table": {"ada": list(range(0, 16, 2)), "bob": list(range(1, 16, 2))}}
ZERO3 = {
    "zero_optimization": {
        "stage": 3,
        "stage3_max_live_parameters": 1e6,
        "stage3_max_reuse_distance": 1e6,
        "stage3_prefetch_bucket_size": 1e6,
        "reduce_bucket_size": 1e6,
        "sub_group_size": 1e6,
    }
}
"""Small buffers, because this whole model would fit into each of DeepSpeed's default ones."""
ZERO1 = {"zero_optimization": {"stage": 1}, "bf16": {"enabled": True}}
LIMIT_BYTES = 200_000_000
"""Less than the model's weights in fp32, of which a rank trains an eighth, at 16 to 20 bytes per parameter."""
_MMAP_THRESHOLD = -3


def peak_of(act: Callable[..., Any], *arguments: Any) -> int:
    """Call `act` and return the peak increase of resident memory in bytes."""

    def resident(what: str) -> int:
        lines = Path("/proc/self/status").read_text().splitlines()
        return 1024 * int(next(line for line in lines if line.startswith(what)).split()[1])

    # Make malloc return freed tensors to the system, as it does for a large model's tensors.
    libc = ctypes.CDLL(None)
    libc.mallopt(_MMAP_THRESHOLD, 2**18)
    libc.malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # reset the recorded peak
    before = resident("VmRSS")
    # On processors with bf16 instructions, oneDNN keeps about 2 MB of kernels for each expert's number of tokens.
    with torch.backends.mkldnn.flags(enabled=False, allow_tf32=None):
        act(*arguments)
    return resident("VmHWM") - before


def train_measured(rank: Rank, recipe: dict[str, Any]) -> int:
    """Train and return this rank's peak memory increase."""
    return peak_of(train, rank, recipe)


def export_measured(rank: Rank, run: Path, out: Path) -> int:
    """Export on the first rank and return its peak memory increase."""
    from moe_fragment.export import export

    return peak_of(export, run, out) if (rank.place.cluster, rank.place.rank) == (0, 0) else 0


@pytest.mark.timeout(900)
def test_model_larger_than_any_ranks_memory(fleets: Fleets, tmp_path: Path) -> None:
    """Train from scratch under ZeRO-3, export, then train from the export with expert parallelism."""
    fleet, peaks = fleets(*SIZES), {}
    changes: dict[str, Any] = {
        "model": "qwen3",
        "sizes": SIZES,
        "global_batch_size": 8,
        "shares": {"ada": 4, "bob": 4},
    }
    sections = {"placement": PLACEMENT, "deepspeed": {"config": ZERO3}}

    def measure(name: str, recipe: dict[str, Any]) -> None:
        recipe["model"]["activation_checkpointing"] = True
        peaks[name] = max(max(ranks) for ranks in fleet.run(train_measured, recipe, timeout_s=400))

    small = recipe_for(
        tmp_path, name="small", steps=1, config={"num_experts": 16}, sections=sections, **changes
    )
    measure("what any run takes", small)
    run = recipe_for(tmp_path, name="run", steps=1, config=MODEL, sections=sections, **changes)
    measure("new", run)

    weights = tmp_path / "weights"
    peaks["export"] = fleet.run(export_measured, tmp_path / "run", weights)[0][0]
    assert (weights / "model.safetensors").stat().st_size > LIMIT_BYTES

    spread = {**sections, "experts": {"expert_parallel": True}, "deepspeed": {"config": ZERO1}}
    tuned = recipe_for(tmp_path, name="tuned", steps=1, sections=spread, **changes)
    tuned["model"] = {"pretrained": str(weights)}
    tuned["data"]["tokenizer"] = str(weights)
    measure("from trained weights", tuned)
    tuned["train"]["steps"] = 2
    measure("going on", tuned)

    print("PEAKS", {name: f"{peak / 1e6:.0f} MB" for name, peak in peaks.items()})
    assert max(peaks.values()) < LIMIT_BYTES, peaks
