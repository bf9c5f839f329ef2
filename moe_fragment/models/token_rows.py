"""Trains the rows of a few tokens in a frozen embedding and LM head, like peft's `trainable_token_indices`.

Each of the two modules gets a parameter `token_rows`, which replaces those rows of its weight. Tied modules share the
parameter. peft's own layer copies the whole weight in every forward pass, and computes a gradient of that size.

Shape suffixes: N trained tokens, V vocabulary, D model width.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

from moe_fragment.schema import ConfigError

ROWS = "token_rows"


class TokenRowEmbedding(nn.Embedding):
    """An embedding in which `token_rows` replaces the rows `token_index`, which must be sorted."""

    token_rows: nn.Parameter
    token_index: torch.Tensor
    token_ids: tuple[int, ...]
    """The values of `token_index`. Empty while the adapters are disabled."""

    def forward(self, input_ids: torch.Tensor) -> torch.Tensor:
        """Embed the tokens. `token_rows` always gets a gradient, so that all ranks reduce the same parameters."""
        if not self.token_ids:
            return super().forward(input_ids)
        positions = torch.searchsorted(self.token_index, input_ids.contiguous())
        positions = positions.clamp(max=len(self.token_index) - 1)
        is_trained = self.token_index[positions] == input_ids
        trained = F.embedding(positions, self.token_rows)
        return torch.where(is_trained.unsqueeze(-1), trained, super().forward(input_ids))


class TokenRowLinear(nn.Linear):
    """An LM head in which `token_rows` replaces the rows `token_index`."""

    token_rows: nn.Parameter
    token_index: torch.Tensor
    token_ids: tuple[int, ...]
    """The values of `token_index`, readable without waiting for the device. Empty while the adapters are disabled."""

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Return the logits of the whole vocabulary."""
        if not self.token_ids:
            return super().forward(hidden)
        bias_N = None if self.bias is None else self.bias[self.token_index]
        trained = F.linear(hidden, self.token_rows, bias_N)
        return super().forward(hidden).index_copy(-1, self.token_index, trained)


@dataclass(frozen=True)
class TokenRows:
    """Describes the trained rows of an embedding or an LM head."""

    module: str
    """Name of the module that owns the parameter. For a tied head, this is the embedding."""
    ids: tuple[int, ...]

    @property
    def name(self) -> str:
        """The name of the parameter that holds the rows."""
        return f"{self.module}.{ROWS}"

    def merge(self, weight_VD: torch.Tensor, rows_ND: torch.Tensor) -> torch.Tensor:
        """Return a copy of the module's weight with the trained rows."""
        return weight_VD.index_copy(0, torch.tensor(self.ids), rows_ND.to(weight_VD.dtype))

    def to_peft(self, rows_ND: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the rows' entry of `adapter_model.safetensors`. Despite its name, it holds values, not differences."""
        return {f"base_model.model.{self.module}.token_adapter.trainable_tokens_delta": rows_ND}


def add_token_rows(model: Any, token_ids: Sequence[int]) -> dict[str, TokenRows]:
    """Make the rows of `token_ids` trainable, in place. The new parameters are on the meta device.

    Returns:
        The rows by the name of the weight that they modify.

    Raises:
        ConfigError: an id is outside the vocabulary, or the embedding or the head is of an unsupported type.
    """
    if not token_ids:
        return {}
    ids = tuple(sorted(set(token_ids)))
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    _check_modules(embedding, head, ids[-1])
    is_tied = head.weight is embedding.weight
    paths = {module: path for path, module in model.named_modules()}
    for module in (embedding, head):
        module.token_rows = nn.Parameter(torch.empty(len(ids), module.weight.shape[1], device="meta"))
        module.register_buffer("token_index", torch.tensor(ids, device="cpu"), persistent=False)
        module.token_ids = ids
    if is_tied:
        head.token_rows = embedding.token_rows
    head.__class__ = TokenRowLinear
    embedding.__class__ = _embedding_class(type(embedding))
    return {
        f"{paths[module]}.weight": TokenRows(paths[embedding if is_tied else module], ids)
        for module in (embedding, head)
    }


def trained_attribute(module: nn.Module) -> str:
    """Return the name of the parameter through which an embedding or an LM head is trained, if it is trained."""
    return ROWS if hasattr(module, ROWS) else "weight"


def _check_modules(embedding: Any, head: Any, largest_id: int) -> None:
    if not isinstance(embedding, nn.Embedding) or type(head) is not nn.Linear:
        raise ConfigError(
            f"model.lora.trainable_token_indices: cannot train single rows of a {type(embedding).__name__} and a "
            f"{type(head).__name__}; set this field to [], or remove model.lora"
        )
    vocabulary = min(embedding.num_embeddings, head.out_features)
    if largest_id >= vocabulary:
        raise ConfigError(
            f"model.lora.trainable_token_indices: expected token ids below {vocabulary}, got {largest_id}"
        )


def _embedding_class(original: type) -> type:
    if original is nn.Embedding:
        return TokenRowEmbedding
    # A subclass scales or normalizes the result of `super().forward`, so the rows must be replaced beneath it.
    return type(original.__name__, (original, TokenRowEmbedding), {})
