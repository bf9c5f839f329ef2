"""FragmentMoe in stock PyTorch, tuned for speed: fused projections, grouped matmuls, and each block compiled whole.

It shows what the compiler reaches when nothing has to happen between a block's operators.

Shape suffixes: B rows, S tokens per row, T all tokens, D model width, L width of the experts' input, H heads, W head
size, E experts, K experts per token, P token-expert pairs (T * K), I inner width of an MLP.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.train.peer_loop import Peer
from benchmarks.train.peer_optimizer import MatrixViews, stacked_matrices
from moe_fragment import FragmentMoeConfig

StateDict = dict[str, Tensor]


def _fuse(state: StateDict, *names: str) -> nn.Parameter:
    """Return a parameter that holds a copy of these tensors, one after the other."""
    return nn.Parameter(torch.cat([state[name] for name in names]))


def _below(state: StateDict, prefix: str) -> StateDict:
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}


def _swiglu(gate_up: Tensor) -> Tensor:
    gate, up = gate_up.chunk(2, dim=-1)
    return F.silu(gate) * up


class Norm(nn.Module):
    def __init__(self, config: FragmentMoeConfig, weight: Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight.clone())
        self.eps = config.rms_norm_eps

    def forward(self, x: Tensor) -> Tensor:
        return F.rms_norm(x, self.weight.shape, self.weight, self.eps)


class Attention(nn.Module):
    def __init__(self, config: FragmentMoeConfig, state: StateDict) -> None:
        super().__init__()
        self.heads = [config.num_attention_heads, config.num_key_value_heads, config.num_key_value_heads]
        self.qkv = _fuse(state, "q_proj.weight", "k_proj.weight", "v_proj.weight")
        self.out = _fuse(state, "o_proj.weight")
        self.query_norm = Norm(config, state["q_norm.weight"])
        self.key_norm = Norm(config, state["k_norm.weight"])

    def forward(self, x_BSD: Tensor, cos_S1W: Tensor, sin_S1W: Tensor) -> Tensor:
        def rotate(heads_BSHW: Tensor) -> Tensor:
            first, second = heads_BSHW.chunk(2, dim=-1)
            rotated_BSHW = heads_BSHW * cos_S1W + torch.cat([-second, first], dim=-1) * sin_S1W
            return rotated_BSHW.to(heads_BSHW.dtype)

        qkv_BSHW = F.linear(x_BSD, self.qkv).unflatten(-1, (sum(self.heads), -1))
        query, key, value = qkv_BSHW.split(self.heads, dim=2)
        inputs_BSHW = (rotate(self.query_norm(query)), rotate(self.key_norm(key)), value)
        inputs_BHSW = [each.transpose(1, 2) for each in inputs_BSHW]
        out_BHSW = F.scaled_dot_product_attention(*inputs_BHSW, is_causal=True, enable_gqa=True)
        return F.linear(out_BHSW.transpose(1, 2).flatten(2), self.out)

    def split_qkv(self, fused: Tensor) -> list[Tensor]:
        """Return the query, key and value matrices in `fused`, each as a stack of one."""
        head_size = len(fused) // sum(self.heads)
        return list(fused.unsqueeze(0).split([heads * head_size for heads in self.heads], dim=1))


class Mlp(nn.Module):
    def __init__(self, state: StateDict) -> None:
        super().__init__()
        self.gate_up = _fuse(state, "gate_proj.weight", "up_proj.weight")
        self.down = _fuse(state, "down_proj.weight")

    def forward(self, x_TD: Tensor) -> Tensor:
        return F.linear(_swiglu(F.linear(x_TD, self.gate_up)), self.down)


class _Permute(torch.autograd.Function):
    """Copies each token to its pairs. The backward pass gathers too, where autograd would add atomically."""

    @staticmethod
    def forward(ctx: Any, x_TL: Tensor, token_P: Tensor, pair_TK: Tensor) -> Tensor:
        ctx.save_for_backward(pair_TK)
        return x_TL[token_P]

    @staticmethod
    def backward(ctx: Any, grad_PL: Tensor) -> Any:
        (pair_TK,) = ctx.saved_tensors
        return grad_PL[pair_TK].sum(1), None, None


class _Unpermute(torch.autograd.Function):
    """Sums the pairs of each token."""

    @staticmethod
    def forward(ctx: Any, y_PL: Tensor, token_P: Tensor, pair_TK: Tensor) -> Tensor:
        ctx.save_for_backward(token_P)
        return y_PL[pair_TK].sum(1)

    @staticmethod
    def backward(ctx: Any, grad_TL: Tensor) -> Any:
        (token_P,) = ctx.saved_tensors
        return grad_TL[token_P], None, None


class Experts(nn.Module):
    def __init__(self, state: StateDict) -> None:
        super().__init__()
        self.gate_up = _fuse(state, "gate_up_proj")
        self.down = _fuse(state, "down_proj")

    def forward(self, x_TL: Tensor, expert_TK: Tensor, weight_TK: Tensor) -> Tensor:
        # A radix sort needs fewer passes over narrow keys.
        expert_P, position_P = expert_TK.flatten().to(torch.int16).sort()
        expert_E = torch.arange(len(self.down), dtype=torch.int16, device=x_TL.device)
        end_E = torch.searchsorted(expert_P, expert_E, right=True, out_int32=True)
        pair_P = torch.arange(len(position_P), device=x_TL.device)
        pair_TK = torch.empty_like(pair_P).scatter(0, position_P, pair_P).view_as(expert_TK)
        token_P = position_P // expert_TK.shape[1]
        x_PL = _Permute.apply(x_TL, token_P, pair_TK)
        inner_PI = _swiglu(F.grouped_mm(x_PL, self.gate_up.mT, offs=end_E))
        weighted_PI = (inner_PI * weight_TK.flatten()[position_P].unsqueeze(1)).to(x_TL.dtype)
        return _Unpermute.apply(F.grouped_mm(weighted_PI, self.down.mT, offs=end_E), token_P, pair_TK)


class Moe(nn.Module):
    def __init__(self, config: FragmentMoeConfig, state: StateDict) -> None:
        super().__init__()
        self.top_k = config.num_experts_per_tok
        self.scaling = config.routed_scaling_factor
        self.router = _fuse(state, "gate.weight")
        self.experts = Experts(_below(state, "experts."))
        self.shared = Mlp(_below(state, "shared_experts."))
        self.is_latent = config.moe_latent_size is not None
        if self.is_latent:
            self.to_latent = _fuse(state, "fc1_latent_proj.weight")
            self.latent_norm = Norm(config, state["latent_norm.weight"])
            self.from_latent = _fuse(state, "fc2_latent_proj.weight")

    def forward(self, x_TD: Tensor) -> Tensor:
        score_TK, expert_TK = F.linear(x_TD, self.router).float().sigmoid().topk(self.top_k, sorted=False)
        weight_TK = score_TK * (self.scaling / score_TK.sum(1, keepdim=True))
        if not self.is_latent:
            return self.experts(x_TD, expert_TK, weight_TK) + self.shared(x_TD)
        routed_TL = self.experts(self.latent_norm(F.linear(x_TD, self.to_latent)), expert_TK, weight_TK)
        return F.linear(routed_TL, self.from_latent) + self.shared(x_TD)


class Block(nn.Module):
    def __init__(self, config: FragmentMoeConfig, state: StateDict) -> None:
        super().__init__()
        self.attention_norm = Norm(config, state["input_layernorm.weight"])
        self.attention = Attention(config, _below(state, "self_attn."))
        self.mlp_norm = Norm(config, state["post_attention_layernorm.weight"])
        mlp = _below(state, "mlp.")
        self.mlp = Moe(config, mlp) if "gate.weight" in mlp else Mlp(mlp)

    def forward(self, x_BSD: Tensor, cos_S1W: Tensor, sin_S1W: Tensor) -> Tensor:
        x_BSD = x_BSD + self.attention(self.attention_norm(x_BSD), cos_S1W, sin_S1W)
        return x_BSD + self.mlp(self.mlp_norm(x_BSD).flatten(0, 1)).view_as(x_BSD)


class Head(nn.Module):
    def __init__(self, config: FragmentMoeConfig, state: StateDict) -> None:
        super().__init__()
        self.norm = Norm(config, state["model.norm.weight"])
        self.weight = _fuse(state, "lm_head.weight")

    def forward(self, x_BSD: Tensor, labels_BS: Tensor) -> Tensor:
        logits = F.linear(self.norm(x_BSD).flatten(0, 1), self.weight)
        return F.cross_entropy(logits.float(), labels_BS.flatten())


class PlainModel(nn.Module):
    """Computes the mean loss of inputs [B, S] and shifted labels [B, S]."""

    def __init__(self, config: FragmentMoeConfig, state: StateDict) -> None:
        super().__init__()
        weight = state["model.embed_tokens.weight"]
        self.embedding = nn.Embedding.from_pretrained(weight.clone(), freeze=False)
        self.blocks = nn.ModuleList(
            Block(config, _below(state, f"model.layers.{index}."))
            for index in range(config.num_hidden_layers)
        )
        self.head = Head(config, state)
        exponents = torch.arange(0, config.head_dim, 2, device=weight.device) / config.head_dim
        frequencies = config.rope_parameters["rope_theta"] ** -exponents
        positions = torch.arange(config.max_position_embeddings, device=weight.device)
        angles_S1W = torch.outer(positions.float(), frequencies).repeat(1, 2).unsqueeze(1)
        self.cos_S1W = angles_S1W.cos()
        self.sin_S1W = angles_S1W.sin()

    def forward(self, ids_BS: Tensor, labels_BS: Tensor) -> Tensor:
        cos_S1W = self.cos_S1W[: ids_BS.shape[1]]
        sin_S1W = self.sin_S1W[: ids_BS.shape[1]]
        x_BSD = self.embedding(ids_BS)
        for block in self.blocks:
            x_BSD = block(x_BSD, cos_S1W, sin_S1W)
        return self.head(x_BSD, labels_BS)


def check_config(config: FragmentMoeConfig) -> None:
    """Raise `ValueError` if the model has a feature that this peer lacks."""
    has_router = config.scoring == "sigmoid" and config.norm_topk_prob and config.n_group == 1
    has_attention = config.qk_norm and not config.attention_bias
    if not (has_router and has_attention and config.num_shared_experts) or config.tie_word_embeddings:
        raise ValueError("the plain model has only the router, attention and embeddings that `init` chooses")
    if config.moe_shortcut:
        raise ValueError("the plain model has no shortcut experts")


def build_peer(config: FragmentMoeConfig, state: StateDict, *, is_compiled: bool) -> Peer:
    """Return a model with the shape of `config` and a copy of the weights `state`."""
    check_config(config)
    model = PlainModel(config, state)
    if is_compiled:
        for module in (*model.blocks, model.head):
            module.compile(dynamic=False, fullgraph=True)
    muon: dict[nn.Parameter, MatrixViews] = {
        weight: stacked_matrices(weight.shape[-2] // (2 if name.endswith("gate_up") else 1))
        for name, weight in model.blocks.named_parameters()
        if weight.dim() > 1 and not name.endswith("router")
    }
    muon |= {block.attention.qkv: block.attention.split_qkv for block in model.blocks}
    return Peer(model=model, embedding=model.embedding, loss=model, muon=muon)
