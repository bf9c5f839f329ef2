"""Registers the "moe_fragment" model type with transformers' Auto classes on import. Registration is idempotent."""

from __future__ import annotations

from transformers import AutoConfig, AutoModel, AutoModelForCausalLM
from transformers.conversion_mapping import (
    get_checkpoint_conversion_mapping,
    register_checkpoint_conversion_mapping,
)

from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.modeling import FragmentMoeForCausalLM, FragmentMoeModel


def register() -> None:
    """Register FragmentMoe's classes and its checkpoint layout, which has one tensor per expert as in Qwen3-MoE.

    Without the layout mapping, saved files would hold stacked experts that no transformers class reads, and loading
    a per-expert file would leave the experts randomly initialized.
    """
    name = FragmentMoeConfig.model_type
    AutoConfig.register(name, FragmentMoeConfig, exist_ok=True)
    AutoModel.register(FragmentMoeConfig, FragmentMoeModel, exist_ok=True)
    AutoModelForCausalLM.register(FragmentMoeConfig, FragmentMoeForCausalLM, exist_ok=True)
    mapping = get_checkpoint_conversion_mapping("qwen2_moe")
    assert mapping is not None, "transformers no longer knows the per-expert layout of Qwen2-MoE"
    register_checkpoint_conversion_mapping(name, mapping, overwrite=True)


register()
