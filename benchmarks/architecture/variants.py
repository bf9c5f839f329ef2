"""The models of the architecture study. All have nearly the same number of active parameters."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from benchmarks.planning.dispatch_bytes import dispatch_bytes
from moe_fragment.observe.architecture_results import DENSE, EVERY
from moe_fragment.planning.design.architecture import Design

SITES = 4
ONE_SITE = "one-site"
_EVERY = Design(hidden_size=64, num_layers=12, vocab_size=1024, expansion=8)
_FEW = replace(_EVERY, sparse_step=6)
DESIGNS = {
    EVERY: _EVERY,
    "few": _FEW,
    "few-half": replace(_FEW, latent_size=32),
    "few-quarter": replace(_FEW, latent_size=16),
    ONE_SITE: replace(_EVERY, expansion=_EVERY.expansion / SITES),
    "one-site-few-half": replace(_FEW, latent_size=32, expansion=_EVERY.expansion / SITES),
}
VARIANTS = (DENSE, *DESIGNS)


def planned_bytes(variant: str) -> float:
    """Return a variant's token traffic on four sites, in bf16. A model that one site holds has none."""
    is_pinned = variant != DENSE and DESIGNS[variant].expansion == _EVERY.expansion
    return dispatch_bytes(DESIGNS[variant].shape, clusters=SITES, quantization="none") if is_pinned else 0.0


def model_config(variant: str) -> dict[str, Any]:
    """Return the `model.config` of a variant."""
    return dense_config(_EVERY) if variant == DENSE else DESIGNS[variant].config


def dense_config(design: Design) -> dict[str, Any]:
    """Return the `model.config` of a dense model with the active parameters of a design with experts in every layer."""
    # A model needs an MoE layer. With one expert, whose routing weight is 1, that layer is an ordinary MLP.
    width = 3 * design.hidden_size
    return design.config | {
        "first_k_dense": design.num_layers - 1,
        "intermediate_size": width,
        "moe_intermediate_size": width,
        "num_experts": 1,
        "num_experts_per_tok": 1,
        "num_shared_experts": 0,
        "routed_scaling_factor": 1.0,
        "router_bias": False,
        "router_aux_loss_coef": 0.0,
    }
