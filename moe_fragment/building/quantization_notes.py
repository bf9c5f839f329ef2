"""Messages for the event log about the memory and the precision of quantized experts."""

from __future__ import annotations

from moe_fragment.models.fragmented import Fragmented
from moe_fragment.prose import join_names
from moe_fragment.units import format_size


def quantization_notes(fragmented: Fragmented, *, is_requantized: bool, shards_weights: bool) -> list[str]:
    """Describe the quantized experts that a rank has loaded, and warn about settings that waste precision or memory.

    Args:
        is_requantized: whether the experts were quantized from a checkpoint that was quantized already.
        shards_weights: whether ZeRO-3 or FSDP2 shards the model's parameters over several ranks.
    """
    weights = [weight for _, _, weight in fragmented.quantized()]
    elements = sum(len(weight.payloads) * weight.shape.numel() for weight in weights)
    size_bytes = sum(weight.payloads.nbytes for weight in weights)
    notes = []
    if elements:
        formats = join_names(sorted({weight.layout.name for weight in weights}))
        notes.append(
            f"the routed experts of the first rank take {format_size(size_bytes)} in {formats} "
            f"({size_bytes / elements:.3f} bytes per weight)"
        )
    if is_requantized:
        notes.append(
            "warning: the checkpoint is quantized already, so its experts are rounded twice; "
            "model.expert_quantization: native keeps them as published"
        )
    if elements and shards_weights and fragmented.parallel is None:
        notes.append(
            "warning: ZeRO-3 and FSDP2 do not shard quantized experts, so every rank holds all those of its cluster; "
            "with DeepSpeed, experts.expert_parallel: true divides them"
        )
    return notes
