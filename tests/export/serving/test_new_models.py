"""With the commands that an export prints, vLLM computes the logits of each design that `init` can choose."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.export import Exported, export
from moe_fragment.export.serving.layouts import VLLM
from moe_fragment.planning.design.architecture import Design
from tests.export.serving.exports import commands
from tests.export.serving.loader_process import MARKS, PACKAGES, run_loader
from tests.train.published import checkpoint_with_noise
from tests.train.runs import load, recipe_for

pytestmark = MARKS
TOKENS = [*b"Experts are pinned to clusters."]
PLUGIN = "vllm_fragment_moe.model.FragmentMoeForCausalLM"


def design(**pattern: int) -> dict[str, Any]:
    return Design(hidden_size=64, num_layers=6, vocab_size=259, expansion=2, **pattern).config


LATENT = design(sparse_step=3, latent_size=32)
DESIGNS = {
    "full width": (design(), "Glm4MoeForCausalLM"),
    "few layers": (design(sparse_step=3), "TransformersMoEForCausalLM"),
    "latent": (LATENT, PLUGIN),
    "shortcut": (design(sparse_step=3, latent_size=32, shortcut=3), PLUGIN),
}
CASES = {
    **DESIGNS,
    **{
        f"{name}, tied": (config | {"tie_word_embeddings": True}, cls)
        for name, (config, cls) in DESIGNS.items()
    },
    "shortcut of one layer": (design(shortcut=1), PLUGIN),
    "shortcut at full width": (design(sparse_step=3, shortcut=2), PLUGIN),
    "softmax": (LATENT | {"scoring": "softmax", "router_bias": False, "norm_topk_prob": False}, PLUGIN),
    "no shared expert": (LATENT | {"num_shared_experts": 0}, PLUGIN),
    "groups": (
        design(sparse_step=3) | {"num_experts": 12, "n_group": 3, "topk_group": 2, "num_shared_experts": 2},
        PLUGIN,
    ),
}


@dataclass(frozen=True)
class Served:
    model_class: str
    logits: torch.Tensor
    expected: torch.Tensor


def export_new_model(home: Path, config: dict[str, Any]) -> tuple[Exported, torch.Tensor]:
    """Return the export of a random model, and the logits of the model that was saved."""
    recipe = recipe_for(home)
    recipe["model"]["config"] = config
    del recipe["placement"]
    model = checkpoint_with_noise(load(recipe), bias_noise=0.05)
    with torch.no_grad():
        return export(home / "run", home / "model"), model(torch.tensor([TOKENS])).logits[0]


def install(command: list[str], target: Path) -> None:
    """Run a printed `pip install` without a network, and without changing this environment."""
    offline = ["--quiet", "--no-index", "--no-build-isolation", "--upgrade", "--target", target]
    subprocess.run(
        [sys.executable, "-m", *command, *offline],
        env={**os.environ, "PYTHONPATH": str(PACKAGES)},
        check=True,
    )


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Served]:
    home = tmp_path_factory.mktemp("new-models")
    exports = {name: export_new_model(home / name, config) for name, (config, _) in CASES.items()}
    printed = {name: commands(exported, VLLM) for name, (exported, _) in exports.items()}
    install(printed["latent"][0], home / "plugins")
    request = {"tokens": TOKENS, "commands": {name: words[-1] for name, words in printed.items()}}
    (home / "request.json").write_text(json.dumps(request))
    run_loader("vllm_logits", home, home / "request.json", home / "logits.pt")
    results = torch.load(home / "logits.pt")
    return {name: Served(*results[name], expected) for name, (_, expected) in exports.items()}


@pytest.mark.parametrize("name", CASES)
def test_vllm_computes_the_logits_of_training(served: dict[str, Served], name: str) -> None:
    result = served[name]
    print(f"{name}: largest difference {(result.logits - result.expected).abs().max():.1e}")  # noqa: T201
    assert result.model_class.endswith(CASES[name][1])
    torch.testing.assert_close(result.logits, result.expected, atol=1e-5, rtol=0)
