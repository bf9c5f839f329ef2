"""The command line, model and data that the example loops share. Replace them with your own."""

import argparse
from pydoc_data.topics import topics

import torch
from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

MODEL = {
    "vocab_size": 264,
    "hidden_size": 64,
    "moe_intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_experts": 8,
    "num_experts_per_tok": 2,
}
SEQUENCE_LENGTH = 32


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a small Qwen3-MoE model.")
    parser.add_argument("--steps", type=int, default=100, help="number of optimizer steps")
    parser.add_argument(
        "--data", help="token ids [samples, length] saved by torch.save; default: Python's reference"
    )
    parser.add_argument("--local_rank", type=int, help="set by the deepspeed launcher")
    return parser.parse_args()


def build_model() -> Qwen3MoeForCausalLM:
    torch.manual_seed(0)  # all ranks must start from the same weights
    return Qwen3MoeForCausalLM(Qwen3MoeConfig(**MODEL))


def load_tokens(path: str | None) -> torch.Tensor:
    if path is not None:
        return torch.load(path)
    text = torch.tensor(list("".join(topics.values()).encode()))
    samples = text.unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH)
    return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]


def compute_loss(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    logits = model(input_ids=batch[:, :-1], use_cache=False).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
