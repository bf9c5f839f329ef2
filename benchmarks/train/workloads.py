"""The recipes that `init` writes for the speed benchmarks, and the overrides that fit them on one machine.

Nothing is downloaded. The text is the source code of SymPy, which torch depends on.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import sympy

from benchmarks.fleet import NAMES
from benchmarks.models.random_checkpoint import GPT_OSS, QWEN, published_config, save_config
from moe_fragment import Recipe
from moe_fragment.commands.init import write_finetune, write_pretraining
from moe_fragment.shipped import RECIPE_FILE

PUBLISHED = {"qwen": QWEN, "gpt-oss": GPT_OSS}
"""The model of each LoRA workload. The other workloads, `7b` and `60b`, pre-train a new model."""
BYTE_VOCABULARY = 320
"""Room for the tokens of the byte tokenizer."""
BF16 = "deepspeed.config.bf16.enabled=true"
PEER_OVERRIDES = ("data.domains.train.source=files",)
"""A peer reads sequences by their index."""
_DOCUMENTS = 300
_MIN_DOCUMENT_BYTES = 8192
_TUTORIAL_SITES = {
    "clusters": [
        {"name": name, "accelerator": "h100", "hosts": [{"host": f"{name}.example", "slots": 8}]}
        for name in ("north", "south", "east", "west")
    ],
    "links": [{"between": "all", "bandwidth": "25 Gbit/s", "rtt": "30 ms"}],
}
_TUTORIAL_MODEL = (
    "train.steps=50000",
    "model.config.decoder_sparse_step=6",
    "model.config.moe_latent_size=1536",
    "model.config.moe_shortcut=0",
)
"""No peer can build a model with a shortcut."""
_ONE_GPU = ("1xH200",)
_LORA = (
    "model.lora.r=16",
    "data.sequence_length=2048",
    "train.steps=5000",
    "train.global_batch_size=16",
    "train.gradient_accumulation_steps=4",
)
"""Micro-batches of 8,192 tokens, whose logits also fit in memory with peft."""
_ONLY_TRAINING = (
    "train.eval_every=0",
    "train.sample_tokens=0",
    "train.checkpoint_every=0",
    "train.keep_milestones=0",
)
_PATIENCE = (
    "fabric.heartbeat_timeout=20min",
    "fabric.exchange_timeout=30min",
    "fabric.quorum_timeout=40min",
    "fabric.join_timeout=50min",
)
"""Reading a profile holds the GIL for seconds, and the benchmarks notice a failed rank themselves."""
_WIDTHS = ("hidden_size", "intermediate_size", "moe_intermediate_size", "moe_latent_size")


def write_text(inputs: Path) -> None:
    """Write 10 MB of text to `inputs/text`, unless it is there."""
    if (inputs / "text").exists():
        return
    sources = sorted(Path(sympy.__file__).parent.rglob("*.py"))
    documents = [path for path in sources if path.stat().st_size > _MIN_DOCUMENT_BYTES][:_DOCUMENTS]
    unfinished = inputs / "text.unfinished"
    unfinished.mkdir(parents=True, exist_ok=True)
    for index, path in enumerate(documents):
        shutil.copyfile(path, unfinished / f"{index:03}.txt")
    unfinished.rename(inputs / "text")


def write_recipe(inputs: Path, workload: str) -> Path:
    """Return the file `inputs/workload/recipe.yaml`, and run `init` on the text of `write_text` if it is missing."""
    directory = inputs / workload
    if (directory / RECIPE_FILE).exists():
        return directory / RECIPE_FILE
    shutil.rmtree(directory / "tokenizer", ignore_errors=True)  # An interrupted `init` may have left it.
    text = str(inputs / "text")
    if workload in PUBLISHED:
        from moe_fragment.data.tokenizer import byte_tokenizer

        model = inputs / f"{workload}-config"
        save_config(published_config(PUBLISHED[workload]), byte_tokenizer(), model)
        write_finetune(directory, str(model), text, clusters=_ONE_GPU, overrides=_LORA)
    elif workload == "7b":
        write_pretraining(directory, text, size="7B", clusters=_ONE_GPU, overrides=["train.steps=20000"])
    else:
        sites = inputs / "sites.yaml"
        sites.write_text(json.dumps(_TUTORIAL_SITES))
        write_pretraining(directory, text, size="60B", topology=sites, overrides=_TUTORIAL_MODEL)
    return directory / RECIPE_FILE


def local_overrides(inputs: Path, out: Path, sizes: Sequence[int], accelerator: str) -> list[str]:
    """Return the overrides that run a recipe on this machine, on clusters with `sizes` ranks."""
    topology: dict[str, Any] = {
        "clusters": [
            {"name": name, "accelerator": accelerator, "processes": size}
            for name, size in zip(NAMES, sizes, strict=False)
        ]
    }
    overrides = [*_ONLY_TRAINING, *_PATIENCE, f"out={out}", f"data.cache_dir={inputs / 'cache'}"]
    overrides.append(f"data.domains.train.files={inputs / 'text' / '0*.txt'}")  # A third is tokenized sooner.
    if len(sizes) > 1:
        topology["links"] = [{"between": "all", "bandwidth": "400 Gbit/s", "rtt": "0.1 ms"}]
        # Micro-batches are timed one by one, and these links leave nothing to hide.
        overrides += ["experts.overlap_forward_backward=false", "sync.overlap_grad_reduce=false"]
    else:
        overrides += ["placement={}", "experts={}", "sync={}"]
    if max(sizes) == 1:
        overrides.append("experts.expert_parallel=false")
    return [*overrides, f"topology={json.dumps(topology)}"]


def batch_overrides(rows: int, micro_batches: int, ranks: int) -> list[str]:
    """Return the overrides that give each of `ranks` ranks `micro_batches` micro-batches of `rows` sequences."""
    return [
        f"train.global_batch_size={rows * micro_batches * ranks}",
        f"train.gradient_accumulation_steps={micro_batches}",
    ]


def config_overrides(fields: Mapping[str, Any]) -> list[str]:
    """Return the overrides that set these fields of a new model's configuration."""
    return [f"model.config.{name}={value}" for name, value in fields.items()]


def micro_batch_rows(recipe: Recipe) -> int:
    """Return the number of sequences in one rank's micro-batch."""
    micro_batches = recipe.fleet().world_size * recipe.train.gradient_accumulation_steps
    return max(1, round(recipe.train.global_batch_size / micro_batches))


def experts_per_rank(recipe: Recipe) -> int:
    """Return how many experts of a layer one rank would hold, if a new model's were divided among all ranks."""
    config = recipe.model.config
    return max(round(config["num_experts"] / recipe.fleet().world_size), config["num_experts_per_tok"])


def narrow_widths(config: Mapping[str, Any], hidden_size: int, multiple: int = 8) -> dict[str, int]:
    """Return the widths of `config` scaled to `hidden_size`, so that its matrices keep their proportions.

    Attention keeps one group of heads. The other widths are rounded to `multiple`, for the grouped matmuls.
    """
    scale = hidden_size / config["hidden_size"]
    widths = {name: _round(config[name] * scale, multiple) for name in _WIDTHS if config.get(name)}
    return widths | {
        "num_attention_heads": config["num_attention_heads"] // config["num_key_value_heads"],
        "num_key_value_heads": 1,
        "head_dim": _round(config["head_dim"] * config["num_key_value_heads"] * scale, 4),
    }


def _round(value: float, multiple: int) -> int:
    return multiple * max(1, round(value / multiple))
