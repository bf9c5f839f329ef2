"""`route_text`: which experts a model chooses for each token of a text.

Every MoE family hands its routers' choice to its experts module, which dispatches through transformers' experts
interface (the seam that `fragment` uses too). The choice is recorded there, so no family needs a hook of its own, and
it is what the experts were really given: after biases, groups and renormalisation.

Legend: T tokens, K experts per token, L MoE layers.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

from moe_fragment.models.fragment import ExpertLayer, expert_layers
from moe_fragment.observe.text_routing import RoutedText, RoutingError

_SUBSCRIPTS = str.maketrans("0123456789", "₀₁₂₃₄₅₆₇₈₉")

Choice = tuple[torch.Tensor, torch.Tensor]
"""Expert ids [T, K] and their weights [T, K] of one layer."""


def route_text(model: Any, tokenizer: Any, text: str) -> RoutedText:
    """Run a text through a model once and record the choice of every MoE layer.

    Args:
        model: any transformers MoE model that `fragment` takes, whole and in this process; it stays as it was.
        tokenizer: the model's.
        text: what does not fit the model's context is left out.

    Raises:
        RoutingError: there is no text, the tokenizer is another model's, or the model has no experts or is fragmented.
    """
    if not text:
        raise RoutingError("there is no text to route; type some")
    if hasattr(model, "fragmented"):
        raise RoutingError(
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
        found = f"token {max(ids)}, but the model knows {vocabulary}" if ids else "no token"
        raise RoutingError(f"the tokenizer makes of this text {found}; is it the model's own?")
    room = getattr(model.config.get_text_config(), "max_position_embeddings", None) or len(ids)
    with _recorded(layers) as choices, _evaluating(model), torch.no_grad():
        # Without the head, whose logits of a long text may be larger than the model.
        model.base_model(input_ids=torch.tensor([ids[:room]], device=model.device), use_cache=False)
    order = [_by_weight(*choices[layer.index]) for layer in layers]
    return RoutedText(
        tokens=tuple(names[:room]),
        layers=tuple(layer.index for layer in layers),
        num_experts=layers[0].module.num_experts,
        ids_LTK=np.stack([ids_TK for ids_TK, _ in order]),
        weights_LTK=np.stack([weights_TK for _, weights_TK in order]),
        left_out=max(0, len(ids) - room),
    )


@contextmanager
def _recorded(layers: Sequence[ExpertLayer]) -> Iterator[dict[int, Choice]]:
    """Inside, what each layer's experts are asked for is kept by layer."""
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
    """Runs the model without dropout and load statistics; every module then gets its own mode back."""
    training = [module for module in model.modules() if module.training]
    model.eval()
    try:
        yield
    finally:
        for module in training:
            module.training = True


def _by_weight(ids_TK: torch.Tensor, weights_TK: torch.Tensor) -> tuple[Any, Any]:
    """Arrays with each token's heaviest expert first; not every family sorts them."""
    weights = weights_TK.double().cpu().numpy()
    order = np.argsort(-weights, axis=1, kind="stable")
    ids = ids_TK.long().cpu().numpy()
    return np.take_along_axis(ids, order, 1), np.take_along_axis(weights, order, 1)


def _tokens(tokenizer: Any, text: str) -> tuple[list[int], list[str]]:
    """Ids of a text's tokens, and what each of them says."""
    if not tokenizer.is_fast:  # knows no places in the text
        ids = tokenizer(text)["input_ids"]
        return ids, [tokenizer.decode([one]) for one in ids]
    encoded = tokenizer(text, return_offsets_mapping=True)
    ids, spans = encoded["input_ids"], [tuple(span) for span in encoded["offset_mapping"]]
    names = []
    for place, (start, end) in enumerate(spans):
        if start == end:  # added by the tokenizer, such as a beginning of text
            names.append(tokenizer.convert_ids_to_tokens(ids[place]))
            continue
        first = place
        while first and spans[first - 1] == spans[place]:
            first -= 1
        alone = first == place and spans[place + 1 : place + 2] != [spans[place]]
        part = "" if alone else str(place - first + 1).translate(_SUBSCRIPTS)
        names.append(text[start:end] + part)
    return ids, names
