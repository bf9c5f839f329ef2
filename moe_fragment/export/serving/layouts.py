"""The layout in which each inference server reads the LoRA adapter of a model family.

Servers often skip adapter weights that they do not recognize, and then answer with a partly adapted model. A family is
therefore listed only for the servers with which `tests/export/serving` checks it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

VLLM = "vLLM"
SGLANG = "SGLang"
LLAMA_CPP = "llama.cpp"
SERVERS = (VLLM, SGLANG, LLAMA_CPP)


@dataclass(frozen=True)
class Layout:
    """The names and shapes of the routed experts' LoRA factors. Other factors follow the base checkpoint's keys."""

    packing: Literal["per_expert", "stacked", "peft"] = "per_expert"
    """A matrix per expert and projection, a 3-D tensor per projection, or peft's matrices with gate and up fused."""
    experts: str = "mlp.experts"
    """The path of the experts within a decoder layer."""
    projections: tuple[str, str, str] = ("gate_proj", "up_proj", "down_proj")
    """The names of the gate, up and down projections."""


@dataclass(frozen=True)
class Support:
    """What one server can load for one model family."""

    layout: Layout = Layout()
    unsupported: tuple[str, ...] = ()
    """Linear layers, or their parents, whose adapters the server rejects or ignores. Routed experts never count."""


_PEFT = Layout("peft")
_MIXTRAL = Layout("per_expert", "block_sparse_moe.experts", ("w1", "w3", "w2"))
_GRANITE = Layout("per_expert", _MIXTRAL.experts)
# llama.cpp's converter for gpt-oss transposes every tensor named `down_proj`, which fails for LoRA factors.
_STACKED = Layout("stacked", _MIXTRAL.experts, _MIXTRAL.projections)

_STANDARD = dict.fromkeys(SERVERS, Support())
_LATENT_ATTENTION = _STANDARD | {
    LLAMA_CPP: Support(unsupported=("q_proj", "q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "kv_b_proj"))
}

FAMILIES: dict[str, dict[str, Support]] = {
    "deepseek_v2": _LATENT_ATTENTION,
    "deepseek_v3": _LATENT_ATTENTION,
    "ernie4_5_moe": _STANDARD,
    "glm4_moe": _STANDARD | {LLAMA_CPP: Support(unsupported=("o_proj", "down_proj"))},
    "glm4_moe_lite": _LATENT_ATTENTION,
    "gpt_oss": _STANDARD | {VLLM: Support(_PEFT), LLAMA_CPP: Support(_STACKED)},
    "granitemoe": {VLLM: Support(_GRANITE), SGLANG: Support(_GRANITE), LLAMA_CPP: Support(_MIXTRAL)},
    "minimax_m2": dict.fromkeys(SERVERS, Support(_MIXTRAL)),
    "mixtral": dict.fromkeys(SERVERS, Support(_MIXTRAL)),
    "olmoe": _STANDARD,
    "qwen2_moe": {
        VLLM: Support(unsupported=("shared_expert_gate",)),
        SGLANG: Support(unsupported=("shared_expert_gate",)),
        LLAMA_CPP: Support(),
    },
    "qwen3_5_moe": {
        VLLM: Support(_PEFT),
        SGLANG: Support(unsupported=("linear_attn", "shared_expert_gate")),
        LLAMA_CPP: Support(),
    },
    "qwen3_moe": _STANDARD,
    "qwen3_next": {
        VLLM: Support(),
        SGLANG: Support(unsupported=("linear_attn", "self_attn", "shared_expert_gate")),
        LLAMA_CPP: Support(unsupported=("in_proj_qkvz",)),
    },
    "qwen3_vl_moe": _STANDARD | {VLLM: Support(_PEFT)},
}
"""The servers that load adapters, by the `model_type` of the base model's `config.json`."""
