"""The small training runs of `doctor --gpu-test`, and their assignment to devices."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any

import yaml

from moe_fragment.launch.hosts import visible_gpus
from moe_fragment.selftest.results import Devices
from moe_fragment.settings.recipe import Recipe

RECIPE = "recipe.yaml"
"""The file in its `directory` to which each function below also writes its recipe."""
Layout = Mapping[str, Sequence[int | str]]
"""The device of each rank, by cluster name."""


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
    # Rounding to bf16 would change which experts some tokens select, unless they select all.
    model = model_config(experts=4, top_k=4) if "bf16" in deepspeed else model_config()
    # A large epsilon keeps updates proportional to gradients. Adam would otherwise hide a wrong scale.
    train = {"steps": 3, "learning_rate": 3e-3, "eps": 1e-3}
    return _recipe(directory, devices, two_clusters(devices), model, train, deepspeed=deepspeed)


def rejoin_recipe(directory: Path, devices: Devices) -> Recipe:
    """Return an open-ended run of two clusters with compressed DiLoCo and frequent checkpoints."""
    train = {"steps": 10**6, "checkpoint_every": 4}
    sync = {"strategy": "diloco", "every": 2, "codec": "fp4"}
    return _recipe(directory, devices, two_clusters(devices), model_config(), train, sync=sync)


def speed_recipe(directory: Path, devices: Devices) -> Recipe:
    """Return a run of one cluster on all devices, with about 4M parameters on a CPU and 120M on GPUs."""
    model, sequences, length, steps = model_config(width=256), 2, 256, 6
    if devices.kind != "cpu":
        model = model_config(width=768, layers=3, experts=16, top_k=4) | {"vocab_size": 16384}
        sequences, length, steps = 4, 1024, 30
    train = {"steps": steps, "global_batch_size": sequences * len(devices.names)}
    return _recipe(directory, devices, {"alpha": device_ids(devices)}, model, train, length)


def _recipe(
    directory: Path,
    devices: Devices,
    layout: Layout,
    model: dict[str, Any],
    train: dict[str, Any],
    sequence_length: int = 32,
    **sections: Any,
) -> Recipe:
    # The built-in corpus depends on the Python version. With fixed text, all hosts make the same routing decisions.
    text, rng = directory / "text.txt", random.Random(0)
    text.write_text("".join(chr(33 + int(90 * rng.random() ** 2)) for _ in range(200_000)), encoding="ascii")
    clusters = [
        {"name": name, "processes": len(ids), "accelerator": devices.kind} for name, ids in layout.items()
    ]
    links = [
        {"between": [*pair], "bandwidth": "10 Gbit/s", "rtt": "1 ms"} for pair in combinations(layout, 2)
    ]
    content = {
        "name": "run",
        "out": str(directory),
        "model": {"architecture": "qwen3_moe", "config": model},
        "data": {
            "sequence_length": sequence_length,
            "domains": {"text": {"source": "files", "files": str(text)}},
            "eval_sequences": 4,
            "cache_dir": str(directory / "cache"),
        },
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
