"""Makes a model from `FleetManager.build` behave as the Trainer and TRL expect, and refuses what it cannot do."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

from transformers import GenerationConfig

from moe_fragment.backends.deepspeed.parameters import is_zero3
from moe_fragment.checkpoint.train_state import ModelInfo
from moe_fragment.integrations.reference import SharedReference
from moe_fragment.models.activation_checkpointing import checkpoint_options
from moe_fragment.models.token_rows import TokenRowLinear
from moe_fragment.runtime.manager import FleetManager
from moe_fragment.schema import ConfigError

_UNSUPPORTED = {
    "precompute_ref_log_probs": "it runs the model before the clusters serve each other's tokens",
    "sync_ref_model": "it copies the whole model",
    "cast_lm_head_to_fp32": "the fleet's configuration sets the precision",
    "bf16_full_eval": "the fleet's configuration sets the precision",
    "fp16_full_eval": "the fleet's configuration sets the precision",
    "use_transformers_continuous_batching": "its forward passes are not synchronized among the ranks",
}


def check_built_arguments(args: Any) -> None:
    """Raise `ConfigError` for training arguments that need an ordinary, whole model."""
    for name, reason in _UNSUPPORTED.items():
        if getattr(args, name, None):
            raise ConfigError(
                f"{name} does not work with a model that the fleet builds, because {reason}; turn it off"
            )


def load_generation_config(model: Any, content: bytes | None) -> None:
    """Give `model` the settings in the text of a `generation_config.json`, as `from_pretrained` does."""
    if content:
        model.generation_config = GenerationConfig.from_dict(json.loads(content))


class BuiltModel:
    """A model from `FleetManager.build` under a Trainer. Create it before the trainer's constructor uses the model."""

    def __init__(self, model: Any, info: ModelInfo) -> None:
        if not hasattr(model, "fragmented"):
            raise ConfigError("the Trainer needs loaded weights; do not pass lazy=True to fleet.build()")
        self.model = model
        self.has_adapters = info.base is not None and info.base.lora is not None
        self._continues_adapter = info.base is not None and info.base.initial_adapter is not None
        self.reference: SharedReference | None = None
        self._info = info
        self._vocabulary_size = model.get_input_embeddings().num_embeddings
        load_generation_config(model, info.generation_config)
        _keep_routing_in_recomputation(model)

    @classmethod
    def find(cls, fleet: FleetManager, model: Any) -> BuiltModel | None:
        """Return the adapter for `model` if `fleet` has built it, and otherwise None."""
        builder = fleet._model.builder
        return cls(model, builder.info) if builder is not None and builder.model is model else None

    def finish_construction(self, *, fuses_head: bool) -> None:
        """Account for what the trainer's constructor has done to the model.

        `fuses_head` says whether the trainer reads the LM head's weight without calling the head, as TRL's trainers do.
        """
        model = self.model
        if model.get_input_embeddings().num_embeddings != self._vocabulary_size:
            raise ConfigError(
                "the trainer resized the embedding of a model that the fleet built; add the tokens to the tokenizer "
                "first, and pass it to fleet.build() and as processing_class"
            )
        if not fuses_head:
            return
        head = model.get_output_embeddings()
        if isinstance(head, TokenRowLinear):
            raise ConfigError(
                f"LoRA would also train the LM head's rows of {len(head.token_ids)} token(s), which TRL's fused LM "
                "head ignores; set trainable_token_indices=[] and add no tokens, fine-tune all weights, or use a recipe"
            )
        if is_zero3(head.weight):
            from moe_fragment.backends.deepspeed.external_parameters import gather_with_module

            gather_with_module(model, head.parameters())

    def describe(self) -> ModelInfo:
        """Return the model's description for checkpoints, with the stop tokens that the trainer has added."""
        if self._info.base is None:
            return self._info
        info = replace(self._info, generation_config=self.model.generation_config.to_json_string().encode())
        needs_copy = self.reference is not None and (self._continues_adapter or not self.has_adapters)
        return replace(info, keeps_initial_weights=True) if needs_copy else info


def _keep_routing_in_recomputation(model: Any) -> None:
    """Let activation checkpointing replay the routing, also after TRL has switched it off and on again."""
    original = model.activation_checkpointing_enable

    def enable(
        activation_checkpointing_kwargs: dict[str, Any] | None = None, *args: Any, **kwargs: Any
    ) -> None:
        original({**(activation_checkpointing_kwargs or {}), **checkpoint_options(model)}, *args, **kwargs)

    model.activation_checkpointing_enable = enable
