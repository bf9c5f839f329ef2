"""The small training runs of `doctor --gpu-test`, and their assignment to devices."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any

import yaml

from moe_fragment.launch.hosts import visible_gpus
from moe_fragment.selftest.results import Devices
from moe_fragment.settings.model import ExpertQuantization
from moe_fragment.settings.recipe import Recipe

RECIPE = "recipe.yaml"
"""The file in its `directory` to which each function below also writes its recipe."""
Layout = Mapping[str, Sequence[int | str]]
"""The device of each rank, by cluster name."""
ALL_EXPERTS_ACTIVE = {"experts": 4, "top_k": 4}
"""Rounding to bf16 would change which experts some tokens select, unless they select all."""
_PARITY_TRAINING = {"steps": 3, "learning_rate": 3e-3, "eps": 1e-3}
"""A large epsilon keeps updates proportional to gradients. Adam would otherwise hide a wrong scale."""


def device_ids(devices: Devices) -> list[int | str]:
    """Return the IDs by which DeepSpeed's launcher selects the devices."""
    selected = [] if devices.kind == "cpu" else visible_gpus()
    return [*selected[: len(devices.names)]] if selected else [*range(len(devices.names))]


def two_clusters(devices: Devices) -> Layout:
    """Divide the devices between two clusters. Both share the device if there is only one."""
    ids = device_ids(devices)
    half = (len(ids) + 1) // 2
    return {"alpha": ids[:half], "beta": ids[half:] or ids}


def model_config(width: int = 64, layers: int = 2, experts: int = 8, top_k: int = 2) -> dict[str, Any]:
    """Return the configuration of a small Qwen3-MoE without an auxiliary loss."""
    return {
        "hidden_size": width,
        "moe_intermediate_size": width,
        "num_hidden_layers": layers,
        "num_attention_heads": width // 64,
        "num_key_value_heads": width // 64,
        "num_experts": experts,
        "num_experts_per_tok": top_k,
        "norm_topk_prob": True,
        "router_aux_loss_coef": 0.0,
    }


def parity_recipe(directory: Path, devices: Devices, deepspeed: str) -> Recipe:
    """Return a run of two clusters that one process can reproduce. `deepspeed` names a shipped configuration."""
    model = model_config(**ALL_EXPERTS_ACTIVE) if "bf16" in deepspeed else model_config()
    return _pretraining_recipe(
        directory, devices, two_clusters(devices), model, _PARITY_TRAINING, deepspeed=deepspeed
    )


def compiled_recipe(directory: Path, devices: Devices) -> Recipe:
    """Return a run like `parity_recipe` with `model.compile`, in the precision that the devices would train in."""
    model = model_config(**ALL_EXPERTS_ACTIVE)
    return _pretraining_recipe(
        directory, devices, two_clusters(devices), model, _PARITY_TRAINING, compiles=True
    )


def finetune_recipe(
    directory: Path, devices: Devices, base: Path, quantization: ExpertQuantization
) -> Recipe:
    """Return a run of two clusters that fine-tunes the checkpoint `base` on packed chats, with `init`'s settings."""
    model = {
        "pretrained": str(base),
        "lora": {"r": 16, "lora_alpha": 32},
        "activation_checkpointing": True,
        "expert_quantization": quantization,
    }
    data = _data_section(write_chats(directory), sequence_length=128) | {"packing": True}
    train = _PARITY_TRAINING | {"gradient_accumulation_steps": 2}
    return _write_recipe(directory, devices, two_clusters(devices), train, model=model, data=data)


def write_chats(directory: Path, count: int = 200) -> Path:
    """Write short conversations of unequal length as JSON Lines, and return the file's path."""
    path = directory / "chats.jsonl"
    with path.open("w", encoding="utf-8") as file:
        for number in range(count):
            question = {"role": "user", "content": f"What is {number} cubed?"}
            answer = {"role": "assistant", "content": f"It is {number**3}."}
            file.write(json.dumps({"messages": [question, answer]}) + "\n")
    return path


def rejoin_recipe(directory: Path, devices: Devices) -> Recipe:
    """Return an open-ended run of two clusters with compressed DiLoCo and frequent checkpoints."""
    train = {"steps": 10**6, "checkpoint_every": 4}
    sync = {"strategy": "diloco", "every": 2, "codec": "fp4"}
    return _pretraining_recipe(directory, devices, two_clusters(devices), model_config(), train, sync=sync)


def speed_recipe(directory: Path, devices: Devices) -> Recipe:
    """Return a run of one cluster on all devices, with about 4M parameters on a CPU and 120M on GPUs."""
    model, sequences, length, steps = model_config(width=256), 2, 256, 6
    if devices.kind != "cpu":
        model = model_config(width=768, layers=3, experts=16, top_k=4) | {"vocab_size": 16384}
        sequences, length, steps = 4, 1024, 30
    train = {"steps": steps, "global_batch_size": sequences * len(devices.names)}
    return _pretraining_recipe(directory, devices, {"alpha": device_ids(devices)}, model, train, length)


def _pretraining_recipe(
    directory: Path,
    devices: Devices,
    layout: Layout,
    model: dict[str, Any],
    train: dict[str, Any],
    sequence_length: int = 32,
    *,
    compiles: bool = False,
    **sections: Any,
) -> Recipe:
    # The built-in corpus depends on the Python version. With fixed text, all hosts make the same routing decisions.
    text, rng = directory / "text.txt", random.Random(0)
    text.write_text("".join(chr(33 + int(90 * rng.random() ** 2)) for _ in range(200_000)), encoding="ascii")
    sections["model"] = {"architecture": "qwen3_moe", "config": model, "compile": compiles}
    sections["data"] = _data_section(text, sequence_length)
    return _write_recipe(directory, devices, layout, train, **sections)


def _data_section(path: Path, sequence_length: int) -> dict[str, Any]:
    return {
        "sequence_length": sequence_length,
        "domains": {path.stem: {"source": "files", "files": str(path)}},
        "eval_sequences": 4,
        "cache_dir": str(path.parent / "cache"),
    }


def _write_recipe(
    directory: Path, devices: Devices, layout: Layout, train: dict[str, Any], **sections: Any
) -> Recipe:
    clusters = [
        {"name": name, "processes": len(ids), "accelerator": devices.kind} for name, ids in layout.items()
    ]
    links = [
        {"between": [*pair], "bandwidth": "10 Gbit/s", "rtt": "1 ms"} for pair in combinations(layout, 2)
    ]
    content = {
        "name": "run",
        "out": str(directory),
        "topology": {"clusters": clusters, "links": links},
        "placement": {"policy": "even"},
        # A busy host, or compiling a kernel, must not look like a lost cluster.
        "fabric": {"heartbeat_timeout": "1 min", "exchange_timeout": "5 min", "quorum_timeout": "6 min"},
        "train": {
            "global_batch_size": 8,
            "shares": dict.fromkeys(layout, 1),
            "learning_rate": 1e-4,
            "schedule": "constant",
            "weight_decay": 0.0,
            **train,
        },
        "deepspeed": "zero1-bf16" if devices.bf16 and devices.kind != "cpu" else "zero1-fp32",
        **sections,
    }
    (directory / RECIPE).write_text(yaml.safe_dump(content), encoding="utf-8")
    return Recipe.load(directory / RECIPE)
