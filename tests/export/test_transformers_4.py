"""Exports give the same logits in transformers 4.57. `make piece-extended` installs that version for this test."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import save_file

from moe_fragment.export import export
from tests.train.published import TOKENS, checkpoint_with_noise, finetune, logits, publish
from tests.train.runs import load, recipe_for

FAMILIES = (
    "deepseek_v2",
    "deepseek_v3",
    "ernie4_5_moe",
    "glm4_moe",
    "gpt_oss",
    "granitemoe",
    "granitemoehybrid",
    "hunyuan_v1_moe",
    "jamba",
    "minimax",
    "mixtral",
    "olmoe",
    "phimoe",
    "qwen2_moe",
    "qwen3_moe",
    "qwen3_vl_moe",
)
SOFTMAX = {"scoring": "softmax", "router_bias": False, "routed_scaling_factor": 1.0, "qk_norm": False}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
FROM_SCRATCH = {
    "qwen3-yarn": ("qwen3", {"rope_scaling": YARN}),
    "as-dots1": ("fragment", {"attention_bias": True}),
    "as-glm4-normalized": ("fragment", {}),
    "as-glm4": ("fragment", {"qk_norm": False}),
    "as-qwen2": ("fragment", SOFTMAX),
    "as-qwen3": ("fragment", SOFTMAX | {"qk_norm": True, "num_shared_experts": 0}),
}
COMPARE = """
import json, pathlib, sys, transformers
from safetensors.torch import load_file
assert transformers.__version__.startswith("4.")
differences = {}
for path in pathlib.Path(sys.argv[1]).glob("*/out"):
    try:
        assert transformers.AutoTokenizer.from_pretrained(path)("ab").input_ids == [97, 98]
        kind = getattr(transformers, transformers.AutoConfig.from_pretrained(path).architectures[0])
        options = {"use_mamba_kernels": False} if path.parent.name == "jamba" else {}  # they need CUDA
        model = kind.from_pretrained(path, attn_implementation="eager", **options)
        expected = load_file(path / "expected")
        found = model(input_ids=expected["tokens"], use_cache=False).logits
        differences[path.parent.name] = (found - expected["logits"]).abs().max().item()
    except Exception as error:
        differences[path.parent.name] = repr(error)
print(json.dumps(differences))
"""


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.skipif("TRANSFORMERS_4" not in os.environ, reason="TRANSFORMERS_4 names no installation")
def test_same_logits(tmp_path: Path) -> None:
    models = {
        name: finetune(tmp_path / name, publish(tmp_path / name / "base", name, rope_theta=3e4))
        for name in FAMILIES
    }
    for name, (model, config) in FROM_SCRATCH.items():
        recipe = recipe_for(tmp_path / name, model=model, config=config | {"rope_theta": 1e6})
        models[name] = checkpoint_with_noise(load(recipe))
    for name, model in models.items():
        out = export(tmp_path / name / "run", tmp_path / name / "out").path
        save_file({"tokens": TOKENS, "logits": logits(model)}, out / "expected")
    environment = os.environ | {"PYTHONPATH": os.environ["TRANSFORMERS_4"], "HF_HUB_OFFLINE": "1"}
    differences = json.loads(
        subprocess.check_output([sys.executable, "-c", COMPARE, tmp_path], env=environment)
    )
    assert differences.keys() == models.keys()
    assert all(isinstance(value, float) and value < 1e-4 for value in differences.values()), json.dumps(
        differences
    )
