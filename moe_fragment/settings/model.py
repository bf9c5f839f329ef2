"""The `model` section of a recipe: the architecture, its initial weights, and which parameters are trained."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import (
    Field,
    SerializerFunctionWrapHandler,
    StringConstraints,
    field_validator,
    model_serializer,
    model_validator,
)

from moe_fragment.schema import Count, FieldError, Positive, Section, Whole
from moe_fragment.settings.activation_checkpointing import ValidLevel

ExpertQuantization = Literal["none", "int8", "int4", "native"]
_PATTERN_FIELDS = ("rank_pattern", "alpha_pattern")


class LoraConfig(Section):
    """The `model.lora` section: low-rank adapters, with the field names of `peft.LoraConfig`."""

    r: Count = 16
    """Rank of each adapter."""
    lora_alpha: Positive = 32.0
    """Adapter outputs are scaled by `lora_alpha / r`."""
    lora_dropout: float = Field(default=0.0, ge=0, lt=1)
    """Dropout on adapter inputs; peft supports it only without `target_parameters`."""
    target_modules: list[str] | None = None
    """Name suffixes of the linear layers to adapt, such as `q_proj`. Default, or `all-linear`: all linear layers of
    attention, dense MLPs and shared experts."""
    target_parameters: list[str] | None = None
    """Name suffixes of the fused routed-expert weights to adapt, such as `experts.down_proj`; `[]` for none. Default:
    all of them, unless `target_modules` names layers."""
    rank_pattern: dict[str, Count] = Field(default_factory=dict)
    """Ranks that differ from `r`, by a regular expression for the end of a name. Requires `target_parameters`."""
    alpha_pattern: dict[str, Positive] = Field(default_factory=dict)
    """Values that differ from `lora_alpha`, given like `rank_pattern`."""
    trainable_token_indices: list[Whole] | None = None
    """Ids of the tokens whose embedding and LM head rows are trained; rows added to the model always are. Default:
    added tokens, and the chat template's special tokens if the model has not learned to end a turn."""

    @field_validator("target_modules", mode="before")
    @classmethod
    def _expand_all_linear(cls, targets: Any) -> Any:
        if targets in ("all-linear", ["all-linear"]):
            return None
        if isinstance(targets, str):
            raise ValueError(f"expected `all-linear` or a list such as [q_proj, v_proj], got {targets!r}")
        return targets

    @model_serializer(mode="wrap")
    def _omit_new_defaults(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        # Stored runs hold a hash of their settings, which a new key would change.
        fields: dict[str, Any] = serialize(self)
        if self.trainable_token_indices is None:
            fields.pop("trainable_token_indices", None)
        for name in _PATTERN_FIELDS:
            if not getattr(self, name):
                fields.pop(name, None)
        return fields

    @model_validator(mode="after")
    def _check_patterns(self) -> LoraConfig:
        for name in _PATTERN_FIELDS:
            for pattern in getattr(self, name):
                try:
                    re.compile(pattern)
                except re.error as error:
                    raise FieldError(name, f"{pattern!r} is not a regular expression ({error})") from None
                if self.target_parameters is None:
                    raise FieldError(
                        name, "requires target_parameters; list the experts' weights, or [] for none"
                    )
        return self

    @model_validator(mode="after")
    def _dropout_is_supported(self) -> LoraConfig:
        adapts_experts = self.target_parameters or (
            self.target_parameters is None and not self.target_modules
        )
        if self.lora_dropout and adapts_experts:
            raise FieldError(
                "lora_dropout",
                "peft has no dropout for routed experts; set lora_dropout to 0, or exclude the experts from "
                "LoRA with target_parameters: []",
            )
        return self


@dataclass(frozen=True)
class LoraLayout:
    """What a run decides about its LoRA parameters at its first start. Checkpoints record it."""

    token_ids: tuple[int, ...] = ()
    """The tokens whose rows are trained, in addition to `LoraConfig.trainable_token_indices`."""
    maps_expert_targets: bool = True
    """Whether targets such as `gate_proj` name routed experts in all families, and not only where peft maps them."""


class ModelConfig(Section):
    """The `model` section: the architecture, its initial weights and its trainable parameters."""

    architecture: Annotated[str, StringConstraints(to_lower=True)] = "moe_fragment"
    """A transformers MoE model type such as `qwen3_moe` or `mixtral`, or `moe_fragment` for the built-in model."""
    config: dict[str, Any] = Field(default_factory=dict)
    """Fields of the transformers configuration; vocabulary and special tokens come from the tokenizer. With
    `pretrained`: overrides that keep all tensor shapes, such as `router_aux_loss_coef`."""
    pretrained: str | None = None
    """Directory or hub name of the initial weights; it also sets the architecture. Default: random initialization."""
    seed: int = Field(default=0, ge=0, lt=2**31)
    """Seed of the initial weights, the same on every cluster."""
    activation_checkpointing: ValidLevel = False
    """What the backward pass recomputes. `selective`: norms, MLP activations and router scores. A fraction such as
    `0.5`: also that share of the layers. `true`: all layers. Tokens from other clusters are kept in host memory."""
    compile: bool = False
    """Fuse the operations between matmuls with `torch.compile`. It may differ between clusters, and change when the run
    resumes."""
    attention: Literal["sdpa", "eager", "flash_attention_2"] = "sdpa"
    """The attention implementation. `sdpa` uses PyTorch's own kernels, per document, and works on every device."""
    router_bias_update_rate: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    """Step size of the router biases in auxiliary-loss-free load balancing (DeepSeek-V3 and later); 0 freezes them.
    Default: 0.001 for a new model, and 0 for a pretrained one. For FragmentMoe, set it in `config`."""
    lora: LoraConfig | None = None
    """Train LoRA adapters and freeze the pretrained weights; `{}` selects the defaults. Default: full fine-tuning."""
    adapter: str | None = Field(default=None, min_length=1)
    """Directory or hub name of a peft LoRA adapter for `pretrained`, which training continues. It decides the targets,
    ranks and scaling of `lora`. `init --model` also accepts a run. Default: new adapters."""
    freeze: list[str] = Field(default_factory=list)
    """Name patterns of pretrained parameters that are not trained, such as `embed_tokens` or `layers.[0-3].*`. A
    pattern matches whole components of the dotted name."""
    expert_quantization: ExpertQuantization = "none"
    """Format in which frozen routed experts stay in memory (QLoRA): `int8` (1.03 bytes per weight), `int4` (0.63), or
    `native` to keep an MXFP4, NVFP4, FP8 or compressed-tensors INT4 checkpoint as published. Requires `lora`, or a
    `freeze` that covers all routed experts."""

    @model_validator(mode="before")
    @classmethod
    def _default_lora(cls, data: Any) -> Any:
        return {"lora": {}, **data} if isinstance(data, Mapping) and data.get("adapter") else data

    @model_validator(mode="after")
    def _check_frozen(self) -> ModelConfig:
        if self.adapter and not self.pretrained:
            raise FieldError(
                "adapter", "requires model.pretrained, the model that the adapter was trained on"
            )
        if self.adapter and self.lora is None:
            raise FieldError(
                "lora",
                "cannot be turned off while model.adapter is continued. To train all weights, export the merged "
                "model in fp32, and start from it",
            )
        if self.is_partly_frozen and not self.pretrained:
            field = "freeze" if self.lora is None else "lora"
            raise FieldError(
                field, "requires model.pretrained, because the frozen weights would otherwise stay random"
            )
        if self.lora is not None and self.freeze:
            raise FieldError(
                "freeze",
                "has no effect with model.lora, which freezes all pretrained weights; remove model.freeze",
            )
        if self.lora is not None and self.router_bias_update_rate:
            raise FieldError(
                "router_bias_update_rate", "must be 0 with model.lora; an adapter cannot store router biases"
            )
        if self.expert_quantization != "none" and not self.is_partly_frozen:
            raise FieldError(
                "expert_quantization",
                "quantized experts cannot be trained; set `model.lora: {}` to train adapters, or "
                "`model.freeze: [experts]` to train the rest of a pretrained model",
            )
        return self

    @property
    def tokenizer_source(self) -> str | None:
        """The default tokenizer: that of `adapter` unless it is a directory without one, or else of `pretrained`."""
        if self.adapter is None:
            return self.pretrained
        directory = Path(self.adapter)
        lacks_tokenizer = directory.is_dir() and not (directory / "tokenizer_config.json").exists()
        return self.pretrained if lacks_tokenizer else self.adapter

    @property
    def is_partly_frozen(self) -> bool:
        """Whether some of the model's weights are frozen.

        Frozen weights are always loaded from the pretrained model, never from a training checkpoint.
        """
        return self.lora is not None or bool(self.freeze)
