"""Runs the layers that shortcut experts bypass, while the experts' tokens are in transit.

With a shortcut of four layers, a rank's schedule is:

    route and send the tokens | two layers | compute the experts and send their outputs | two layers | add the outputs

Autograd runs nodes in reverse order of creation, so the backward pass mirrors it. The schedule depends only on the
model, so all ranks start their transfers in the same order. The experts are outside the layers' activation checkpoints
and have their own, so a recomputed layer sends nothing.

Shape suffixes: B batch, S sequence, T tokens (B * S), D model width, L latent width.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from moe_fragment.experts.interleave import in_background


def spans(layers: Iterable[Any]) -> list[list[Any]]:
    """Group consecutive decoder layers. A span is either all the layers that a shortcut bypasses, or one other layer.

    Raises:
        ValueError: a shortcut starts before the first of `layers`.
    """
    result: list[list[Any]] = []
    for layer in layers:
        bypassed = max(layer.shortcut - 1, 0)
        if bypassed > len(result):
            raise ValueError(
                f"the routed experts of layer {layer.self_attn.layer_idx} bypass {layer.shortcut} layers "
                "(moe_shortcut), but not all of these are in the same pipeline stage"
            )
        start = len(result) - bypassed
        result[start:] = [[*(earlier for (earlier,) in result[start:]), layer]]
    return result


def run_span(
    span: Sequence[Any], hidden_BSD: Tensor, options: Mapping[str, Any], *, overlaps: bool
) -> tuple[Tensor, Tensor | None]:
    """Return the output of a span's last layer, and its auxiliary losses or None.

    Args:
        options: the keyword arguments of each layer.
        overlaps: whether the routed experts may start with the shortcut. Otherwise the last layer computes them.
    """
    *bypassed, last = span
    # FSDP gathers a layer's weights only when that layer is called.
    if last.shortcut and overlaps and not hasattr(last, "unshard"):
        return _run_overlapped(span, hidden_BSD, options)
    early = (hidden_BSD,) if last.shortcut else ()
    for layer in bypassed:
        hidden_BSD, _ = layer(hidden_BSD, **options)
    hidden_BSD, aux_loss = last(hidden_BSD, *early, **options)
    return hidden_BSD, aux_loss


def _run_overlapped(
    span: Sequence[Any], hidden_BSD: Tensor, options: Mapping[str, Any]
) -> tuple[Tensor, Tensor | None]:
    last = span[-1]
    routing_options = {name: options[name] for name in ("token_mask", "with_aux", "count_load")}
    run_experts = partial(last.run_shortcut, **routing_options)
    if last.gradient_checkpointing:
        run_experts = partial(last._gradient_checkpointing_func, run_experts)
    with in_background(partial(run_experts, hidden_BSD)) as experts:
        for position, layer in enumerate(span):
            if position == len(span) // 2:
                experts.resume()
            hidden_BSD, _ = layer(hidden_BSD, **options)
        routed_TL, aux_loss = experts.result()
    return last.add_shortcut(hidden_BSD, routed_TL), aux_loss
