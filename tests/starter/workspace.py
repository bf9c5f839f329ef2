"""Published model shapes without their weights, data and fleets, for tests and benchmarks of `init`."""

import json
import random
from pathlib import Path

from transformers import AutoConfig

from moe_fragment.data.tokenizer import load_tokenizer

GRANITE = "shapes/granite-1b"
QWEN = "shapes/qwen3-30b"
GPT_OSS = "shapes/gpt-oss-120b"
GPT_OSS_MXFP4 = "shapes/gpt-oss-120b-mxfp4"
TINY = "shapes/tiny"
SHAPES = {
    GRANITE: {
        "model_type": "granitemoe",
        "hidden_size": 1024,
        "intermediate_size": 512,
        "num_hidden_layers": 24,
        "num_attention_heads": 16,
        "num_key_value_heads": 8,
        "num_local_experts": 32,
        "num_experts_per_tok": 8,
        "vocab_size": 49155,
        "tie_word_embeddings": True,
        "max_position_embeddings": 131072,
    },
    QWEN: {
        "model_type": "qwen3_moe",
        "hidden_size": 2048,
        "moe_intermediate_size": 768,
        "num_hidden_layers": 48,
        "num_attention_heads": 32,
        "num_key_value_heads": 4,
        "head_dim": 128,
        "num_experts": 128,
        "num_experts_per_tok": 8,
        "vocab_size": 151936,
    },
    GPT_OSS: {"model_type": "gpt_oss", "num_hidden_layers": 36, "num_local_experts": 128},
    TINY: {
        "model_type": "qwen3_moe",
        "hidden_size": 32,
        "moe_intermediate_size": 16,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "head_dim": 16,
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "vocab_size": 320,
        "max_position_embeddings": 2048,
    },
}
SHAPES[GPT_OSS_MXFP4] = {**SHAPES[GPT_OSS], "quantization_config": {"quant_method": "mxfp4"}}
BUCKET = "--bucket=s3://mine"
FLEETS = {
    "one-node": ("--cluster=aws:us-west-2:8xH100", BUCKET),
    "metro": ("--topology=metro.yaml", BUCKET),
    "two-clouds": ("--cluster=aws:us-west-2:8xH100:spot", "--cluster=gcp:us-central1:4xA100", BUCKET),
    "rtx-4090": ("--topology=rtx.yaml", BUCKET),
}


def write_hub_cache(cache: Path) -> None:
    """Store each shape as a Hub model whose weights have not been downloaded."""
    revision = "0" * 40
    for name, shape in SHAPES.items():
        repository = cache / f"models--{name.replace('/', '--')}"
        snapshot = repository / "snapshots" / revision
        AutoConfig.for_model(**shape, dtype="bfloat16").save_pretrained(snapshot)
        load_tokenizer("bytes").save_pretrained(snapshot)
        (repository / "refs").mkdir()
        (repository / "refs" / "main").write_text(revision)


def write_chats(path: Path, rows: int, longest: int) -> None:
    """Write conversations whose answers have up to `longest` bytes."""
    generator = random.Random(0)
    with path.open("w") as file:
        for index in range(rows):
            answer = ("word " * longest)[: generator.randint(1, longest)]
            turns = [{"role": "user", "content": f"{index}?"}, {"role": "assistant", "content": answer}]
            file.write(json.dumps({"messages": turns}) + "\n")


def write_topologies(directory: Path) -> None:
    """Write fleets of two rented sites that connect to each other directly."""
    for name, gpus, accelerator, bandwidth, rtt in (
        ("metro", 8, "h100", "100 Gbit/s", "1 ms"),
        ("distant", 8, "h100", "1 Gbit/s", "60 ms"),
        ("rtx", 2, "rtx-4090", "1 Gbit/s", "20 ms"),
    ):
        cluster = {"processes": gpus, "accelerator": accelerator, "start": {"skypilot": {}}}
        topology = {
            "clusters": [{"name": "east", **cluster}, {"name": "west", **cluster}],
            "links": [{"between": "all", "bandwidth": bandwidth, "rtt": rtt}],
            "coordinator": "coordinator.invalid:29400",
        }
        (directory / f"{name}.yaml").write_text(json.dumps(topology))
