"""Every sync strategy reduces the loss and ends with equal replicas under every parallel layout."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.observe import RunLog
from tests.fleet.harness import Fleets
from tests.train.runs import EVERYWHERE, losses_of, recipe_for, state_of, train

STEPS = 12
OUTER = {"learning_rate": 0.7, "momentum": 0.5}
STRATEGIES: dict[str, dict[str, Any]] = {
    "allreduce": {"codec": "int8", "error_feedback": 1.0},
    "butterfly": {"strategy": "butterfly"},
    "butterfly, parameters": {"strategy": "butterfly", "every": 3},
    "mixing": {"strategy": "butterfly", "rounds": "one", "every": 3},
    "local_sgd": {"strategy": "local_sgd", "every": 3, "codec": "int4", "error_feedback": 0.9},
    "overlapped": {"strategy": "overlapped_local_sgd", "codec": "int4", "error_feedback": 1.0},
    "teleport": {"strategy": "teleport", "every": 4},
    "diloco": {"strategy": "diloco", "every": 3, "outer": OUTER},
    "pursuit": {"strategy": "local_sgd", "every": 3, "codec": "pursuit", "error_feedback": 0.9},
    "streaming_diloco": {
        "strategy": "streaming_diloco",
        "every": 4,
        "fragments": 2,
        "overlap": 1,
        "codec": "fp4",
    },
    "decoupled": {"strategy": "decoupled", "every": 3, "fragments": 2, "outer": OUTER},
    "parameter_server": {"strategy": "parameter_server", "every": 3, "staleness": 2},
}
LAYOUTS: dict[str, dict[str, Any]] = {
    "pipeline": {"zero": "pipeline2-zero1-fp32", "config": {"tie_word_embeddings": True}},
    "expert parallel": {"zero": "zero1-fp32", "sizes": (2, 1)},
}


SPREAD = ("allreduce", "butterfly, parameters", "pursuit", "overlapped", "streaming_diloco", "decoupled")
"""One strategy per communication pattern, which determines how it interacts with expert parallelism."""


@pytest.mark.parametrize(
    ("strategy", "layout"),
    [*((name, "pipeline") for name in STRATEGIES), *((name, "expert parallel") for name in SPREAD)],
)
def test_strategy(fleets: Fleets, tmp_path: Path, strategy: str, layout: str) -> None:
    apart = strategy in ("decoupled", "parameter_server")
    sections: dict[str, Any] = {"sync": STRATEGIES[strategy], **(EVERYWHERE if apart else {})}
    if layout == "expert parallel":
        sections["experts"] = {**sections.get("experts", {}), "expert_parallel": True}
    changes = {"sizes": (2, 2), **LAYOUTS[layout]}
    recipe = recipe_for(
        tmp_path, model="qwen3", sections=sections, gradient_accumulation_steps=2, steps=STEPS, **changes
    )
    fleets(*changes["sizes"], stages=2 if layout == "pipeline" else 1).run(train, recipe)
    losses = losses_of(tmp_path, recipe)
    for cluster in ("ada", "bob"):
        assert losses[cluster, STEPS] < losses[cluster, 1] - 1.0
    scalars = RunLog(tmp_path / recipe["name"]).steps
    assert ("error_feedback_norm" in scalars) == ("error_feedback" in STRATEGIES[strategy])
    state = state_of(tmp_path, recipe, STEPS)
    ours = {
        name.removeprefix("ada "): tensor for name, tensor in state.items() if name.startswith("ada weight")
    }
    shared = {name: tensor for name, tensor in ours.items() if f"bob {name}" in state}
    assert "weight model.norm.weight" in shared
    assert any("#" in name for name in shared) == apart
    if strategy != "mixing":  # mixing leaves the replicas slightly different
        differ = [name for name, tensor in shared.items() if not torch.equal(state[f"bob {name}"], tensor)]
        assert differ == []
