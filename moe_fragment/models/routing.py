"""Record which experts a model selects for each token of a text.

The inputs of each experts module are recorded, so this works for every model family and shows the final routing,
after biases, group limits and renormalization.

Shape symbols in this module: T tokens, K experts per token, L MoE layers.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

from moe_fragment.models.moe_layers import ExpertLayer, expert_layers
from moe_fragment.observe.text_routing import RoutedText, RoutingError

_SUBSCRIPTS = str.maketrans("0123456789", "₀₁₂₃₄₅₆₇₈₉")

Choice = tuple[torch.Tensor, torch.Tensor]
"""Expert ids [T, K] and their weights [T, K] of one layer."""


def route_text(model: Any, tokenizer: Any, text: str) -> RoutedText:
    """Run a text through an unsharded transformers MoE model, and return the routing of every MoE layer.

    The model is not modified. Text beyond its context length is truncated.

    Raises:
        RoutingError: If the text is empty, the tokenizer does not match, or the model has no MoE layers.
            Also raised if the model's experts have been split among clusters.
    """
    if not text:
        raise RoutingError("there is no text to route; enter some text")
    if hasattr(model, "fragmented"):
        raise RoutingError(
            f"showing the routing needs all experts in one process, but "
            f"the model's experts are spread over clusters {', '.join(model.fragmented.placement.clusters)}; "
            f"export the run and open the export"
        )
    try:
        layers = expert_layers(model)
    except ValueError as error:
        raise RoutingError(str(error)) from None
    ids, names = _tokens(tokenizer, text)
    vocabulary = model.get_input_embeddings().num_embeddings
    if not ids or max(ids) >= vocabulary:
        problem = (
            f"token id {max(ids)}, but the model's vocabulary size is {vocabulary}" if ids else "no token"
        )
        raise RoutingError(f"the tokenizer produced {problem}; use the model's own tokenizer")
    max_length = getattr(model.config.get_text_config(), "max_position_embeddings", None) or len(ids)
    with _recorded(layers) as choices, _evaluating(model), torch.no_grad():
        # Skip the head: the logits of a long text can be larger than the model.
        model.base_model(input_ids=torch.tensor([ids[:max_length]], device=model.device), use_cache=False)
    order = [_by_weight(*choices[layer.index]) for layer in layers]
    return RoutedText(
        tokens=tuple(names[:max_length]),
        layers=tuple(layer.index for layer in layers),
        num_experts=layers[0].module.num_experts,
        ids_LTK=np.stack([ids_TK for ids_TK, _ in order]),
        weights_LTK=np.stack([weights_TK for _, weights_TK in order]),
        left_out=max(0, len(ids) - max_length),
    )


@contextmanager
def _recorded(layers: Sequence[ExpertLayer]) -> Iterator[dict[int, Choice]]:
    """Record the expert ids and routing weights of each layer, by layer index, while the context is active."""
    choices: dict[int, Choice] = {}

    def keep(index: int, _module: Any, inputs: tuple[torch.Tensor, ...]) -> None:
        _, ids_TK, weights_TK = inputs
        choices[index] = ids_TK, weights_TK

    hooks = [layer.module.register_forward_pre_hook(partial(keep, layer.index)) for layer in layers]
    try:
        yield choices
    finally:
        for hook in hooks:
            hook.remove()


@contextmanager
def _evaluating(model: Any) -> Iterator[None]:
    """Put the model in evaluation mode, and restore each module's previous mode on exit."""
    training = [module for module in model.modules() if module.training]
    model.eval()
    try:
        yield
    finally:
        for module in training:
            module.training = True


def _by_weight(ids_TK: torch.Tensor, weights_TK: torch.Tensor) -> tuple[Any, Any]:
    """Return expert ids and weights as arrays, sorted by descending weight for each token."""
    weights = weights_TK.double().cpu().numpy()
    order = np.argsort(-weights, axis=1, kind="stable")
    ids = ids_TK.long().cpu().numpy()
    return np.take_along_axis(ids, order, 1), np.take_along_axis(weights, order, 1)


def _tokens(tokenizer: Any, text: str) -> tuple[list[int], list[str]]:
    """Return the token ids of a text and a display label for each token."""
    if not tokenizer.is_fast:  # Slow tokenizers provide no character offsets.
        ids = tokenizer(text)["input_ids"]
        return ids, [tokenizer.decode([token]) for token in ids]
    encoded = tokenizer(text, return_offsets_mapping=True)
    ids, spans = encoded["input_ids"], [tuple(span) for span in encoded["offset_mapping"]]
    names = []
    for position, (start, end) in enumerate(spans):
        if start == end:  # A special token, such as BOS.
            names.append(tokenizer.convert_ids_to_tokens(ids[position]))
            continue
        first = position
        while first and spans[first - 1] == spans[position]:
            first -= 1
        alone = first == position and spans[position + 1 : position + 2] != [spans[position]]
        part = "" if alone else str(position - first + 1).translate(_SUBSCRIPTS)
        names.append(text[start:end] + part)
    return ids, names
