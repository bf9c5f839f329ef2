"""Builds the transformers model that a FragmentMoe model exports to, with its layers and its loss compiled.

Shape suffixes: B rows, S tokens per row, D model width.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor
from transformers import AutoModelForCausalLM

from benchmarks.train.peer_loop import Peer
from benchmarks.train.peer_optimizer import stacked_matrices
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.transformers_equivalent import StateDict, transformers_equivalent


def check_config(config: FragmentMoeConfig) -> None:
    """Raise `ValueError` if transformers has no equivalent of the model."""
    transformers_equivalent(config)


def build_peer(config: FragmentMoeConfig, state: StateDict, *, is_compiled: bool) -> Peer:
    """Return the built-in equivalent of `config`, with a copy of the weights `state`."""
    builtin, convert = transformers_equivalent(config)
    dtype = state["lm_head.weight"].dtype
    model = AutoModelForCausalLM.from_config(
        builtin, dtype=dtype, attn_implementation="sdpa", experts_implementation="grouped_mm"
    )
    model.load_state_dict(convert(state))
    model.train()
    if is_compiled:
        for layer in model.model.layers:
            layer.compile(dynamic=False)

    @torch.compile(dynamic=False, disable=not is_compiled)
    def head_loss(hidden_BSD: Tensor, labels_BS: Tensor) -> Tensor:
        return F.cross_entropy(model.lm_head(hidden_BSD).flatten(0, 1).float(), labels_BS.flatten())

    def loss(ids_BS: Tensor, labels_BS: Tensor) -> Tensor:
        return head_loss(model.model(input_ids=ids_BS, use_cache=False).last_hidden_state, labels_BS)

    muon = {
        weight: stacked_matrices(weight.shape[-2] // (2 if name.endswith("gate_up_proj") else 1))
        for name, weight in model.model.layers.named_parameters()
        if "_proj" in name and weight.dim() > 1
    }
    return Peer(model=model, embedding=model.get_input_embeddings(), loss=loss, muon=muon)
