"""Tiny models in the formats in which real ones are published, and checkpoints of runs that start from them."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import constants
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from benchmarks.experts.families import small
from moe_fragment.building.base_agreement import propose_layout
from moe_fragment.building.base_model import open_base, record_base
from moe_fragment.building.initial_adapter import check_same_adapters, map_adapter, with_adapter_settings
from moe_fragment.building.spec import ModelSpec
from moe_fragment.checkpoint.format import Manifest, save
from moe_fragment.checkpoint.snapshot import saved_buffers
from moe_fragment.data.tokenizer import byte_tokenizer, run_tokenizer
from moe_fragment.models.materialize import AdaptedWeights, materialize
from moe_fragment.models.trainable import select_trainable
from moe_fragment.placement import Placement
from moe_fragment.settings.model import LoraLayout
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import build_deferred_model
from tests.train.runs import load, recipe_for

TOKENS = torch.arange(3, 27).view(1, -1)
MULTIMODAL = ("qwen3_5_moe", "qwen3_vl_moe", "glm4v_moe")
_SIZES = {"vocab_size": 264, "initializer_range": 0.2}


def publish(path: Path, family: str = "qwen3_moe", dtype: torch.dtype = torch.float32, **fields: Any) -> Path:
    """Save a random model with a tokenizer."""
    torch.manual_seed(0)
    if family in MULTIMODAL:
        model = AutoModelForImageTextToText.from_config(_multimodal_config(family, fields), dtype=dtype)
    else:
        model = AutoModelForCausalLM.from_config(small(family, **_SIZES | fields), dtype=dtype)
    model.save_pretrained(path)
    byte_tokenizer().save_pretrained(path)
    if family == "qwen3_vl_moe":  # published with transposed experts
        stacks = {name: value for name, value in model.state_dict().items() if ".experts." in name}
        edit_tensors(path, {name: value.mT.contiguous() for name, value in stacks.items()})
    return path


def offline_hub(home: Path, base: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Path]:
    """Use a hub cache in `home`. The returned function adds `base` to it as the latest revision of `lab/tiny`."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(home / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    repository = home / "hub" / "models--lab--tiny"
    (repository / "refs").mkdir(parents=True)

    def push(revision: str) -> Path:
        (repository / "refs" / "main").write_text(revision)
        return shutil.copytree(base, repository / "snapshots" / revision)

    return push


def _multimodal_config(family: str, changes: dict[str, Any]) -> Any:
    rope = {"rope_type": "default", "rope_theta": 5e5, "mrope_section": [2, 1, 1]}
    fields: dict[str, Any] = {"head_dim": 8, "rope_parameters": rope}
    if family != "qwen3_vl_moe":
        fields = {"head_dim": 16, "rope_parameters": rope | {"partial_rotary_factor": 0.5}}
    if family == "qwen3_5_moe":
        fields |= {"layer_types": ["linear_attention", "full_attention"]}
        fields |= {f"linear_{part}_head_dim": 8 for part in ("key", "value")}
        fields |= {f"linear_num_{part}_heads": 2 for part in ("key", "value")}
    vision = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 32}
    text = small(f"{family}_text", **{"moe_intermediate_size": 24} | _SIZES | fields | changes).to_dict()
    return AutoConfig.for_model(family, text_config=text, vision_config=vision)


def tensors_of(path: Path) -> dict[str, torch.Tensor]:
    return {key: value.clone() for key, value in load_file(path / "model.safetensors").items()}


def config_of(path: Path) -> dict[str, Any]:
    return json.loads((path / "config.json").read_text())


def edit_tensors(path: Path, changes: dict[str, torch.Tensor | None]) -> None:
    """Set tensors of a saved model; None removes one."""
    tensors = {key: value for key, value in (tensors_of(path) | changes).items() if value is not None}
    save_file(tensors, path / "model.safetensors", metadata={"format": "pt"})


def edit_config(path: Path, *removed: str, **changes: Any) -> None:
    content = {key: value for key, value in config_of(path).items() if key not in removed}
    (path / "config.json").write_text(json.dumps(content | changes))


def finetune_recipe(home: Path, base: Path | str, **model: Any) -> dict[str, Any]:
    """A recipe for the run `home/run`."""
    recipe = recipe_for(home, steps=2, learning_rate=0.05)
    byte_tokenizer().save_pretrained(home / "tokenizer")
    recipe["data"]["tokenizer"] = str(home / "tokenizer")
    del recipe["placement"]
    return recipe | {"model": {"pretrained": str(base), "attention": "eager", **model}}


def finetune(home: Path, base: Path | str, **model: Any) -> Any:
    """`checkpoint_with_noise` for a `finetune_recipe`."""
    return checkpoint_with_noise(load(finetune_recipe(home, base, **model)))


@torch.no_grad()
def checkpoint_with_noise(
    recipe: Recipe, layout: LoraLayout | None = None, noise: float = 0.05, bias_noise: float = 0.0
) -> Any:
    """Add noise to the trainable parameters, save them as the checkpoint of one cluster, and return the model."""
    recipe = recipe.model_copy(update={"model": with_adapter_settings(recipe, recipe.model)})
    tokenizer = run_tokenizer(recipe.data)
    base = open_base(recipe, recipe.model, tokenizer)
    if base is not None:
        layout = base.lora_layout = layout or propose_layout(ModelSpec(recipe.model), base)
    model, weights = build_deferred_model(recipe.model, tokenizer, base)
    stored = map_adapter(base, model)
    if adapters := select_trainable(model, recipe.model, layout):
        weights = AdaptedWeights(weights, adapters, seed=0, stored=stored)
    if stored is not None:
        check_same_adapters(stored, adapters)
    materialize(model, weights, device=torch.device("cpu"), dtype=torch.float32)
    torch.manual_seed(1)
    trained = {
        name: value.add_(noise * torch.randn_like(value))
        for name, value in model.named_parameters()
        if value.requires_grad
    }
    for name, buffer in model.named_buffers():
        if bias_noise and "e_score" in name:
            buffer.add_(bias_noise * torch.randn_like(buffer))
    manifest = Manifest(
        step=1,
        cluster="ada",
        consumed=1,
        data="",
        placement=Placement(clusters=("ada",), num_experts=1, layers={0: ((0,),)}),
        model=model.config.to_dict(),
        sizes={name: value.numel() for name, value in trained.items()},
        steps={},
        shapes={name: list(value.shape) for name, value in trained.items()},
        sync={"ended": False, "again": False},
        base=record_base(base, recipe.model) if base else None,
    )
    buffers = saved_buffers(model) | {
        name: value for name, value in model.named_parameters() if "e_score" in name and name not in trained
    }
    tensors = {f"weight|{name}|0": value.flatten() for name, value in trained.items()}
    tensors |= {f"buffer|{name}|0": value for name, value in buffers.items()}
    save(recipe.run_directory / "ada", manifest, tensors, rank=0, gather=lambda value: [value], keep=1)
    tokenizer.save_pretrained(recipe.run_directory / "ada" / "tokenizer")
    return model.eval()


def load_plain(path: Path) -> Any:
    """Load a model as its users would, in fp32."""
    loader = AutoModelForImageTextToText if "vision_config" in config_of(path) else AutoModelForCausalLM
    model, report = loader.from_pretrained(
        path, dtype=torch.float32, attn_implementation="eager", output_loading_info=True
    )
    assert not report["missing_keys"]
    return model


@torch.no_grad()
def logits(model: Any) -> torch.Tensor:
    return model(input_ids=TOKENS, use_cache=False).logits
