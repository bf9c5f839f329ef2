"""Creates the part of the model that one rank trains, and remembers where its weights come from."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from os import PathLike, fspath
from typing import TYPE_CHECKING, Any

from moe_fragment.backends.base import Backend
from moe_fragment.building.checks import check_buildable, check_locality_bias
from moe_fragment.building.initial_adapter import with_adapter_settings
from moe_fragment.building.spec import ModelSpec, default_tokenizer, model_settings
from moe_fragment.building.stage_source import for_script
from moe_fragment.catalog.manifests import pretrained_base
from moe_fragment.checkpoint.train_state import ModelInfo, TrainState
from moe_fragment.fabric import Fabric
from moe_fragment.models.fragment import fragment
from moe_fragment.models.frozen_fingerprint import FrozenFingerprint
from moe_fragment.models.initial_experts import InitialExperts
from moe_fragment.models.materialize import Weights
from moe_fragment.models.placement import place_model
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher, Hooks
from moe_fragment.runtime.model_saving.frozen_weights import FrozenWeights, describe_weights
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.runtime.schedule import Schedule, agree_on_schedule, check_same_arguments
from moe_fragment.runtime.setup import (
    as_backend,
    build_executor,
    build_state,
    check_same_precision,
    describe_model,
    record_reference,
    refuse_engine_settings,
)
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.model import ModelConfig
from moe_fragment.settings.optimizer import OptimizerConfig
from moe_fragment.sync.outer_optimizer import OuterOptimizer

if TYPE_CHECKING:
    from pathlib import Path

    from moe_fragment.building.builder import ModelBuilder


class RankModel:
    """The model behind `FleetManager.build` or `FleetManager.fragment`, which document the arguments.

    Attributes:
        builder: None unless the model comes from `build`.
        frozen_weights: tracks a script's changes to the weights that do not train.
        compiles: whether `build` or the Trainer's arguments have asked for `torch.compile`.
    """

    def __init__(self, fabric: Fabric, hooks: HookDispatcher, cluster_directory: Path) -> None:
        self._fabric = fabric
        self._hooks = hooks
        self._directory = cluster_directory
        self._initial_experts: InitialExperts | None = None
        self._frozen_fingerprint: FrozenFingerprint | None = None
        self.builder: ModelBuilder | None = None
        self.frozen_weights: FrozenWeights | None = None
        self.compiles = False

    def agree_on_settings(
        self,
        config: FleetConfig,
        model: str | PathLike[str] | ModelConfig,
        lora: Any,
        options: Mapping[str, Any],
    ) -> ModelConfig:
        """Return the `model` section for a model, an adapter or a run. Collective over the fleet."""
        if isinstance(model, str | PathLike) and fspath(model) and "adapter" not in options:
            source = for_script(fspath(model), self._directory, self._fabric)
            model = source.pretrained
            options = {**options, "adapter": source.adapter}
            for warning in source.warnings:
                self._hooks.log_event("adapter", f"warning: {warning}")
        settings = with_adapter_settings(config, model_settings(model, lora, options))
        arguments = settings.model_dump(mode="json", exclude={"pretrained", "adapter", "compile"})
        check_same_arguments(config, self._fabric, "build", arguments)
        check_same_precision(config, self._fabric)
        return settings

    def build(
        self,
        config: FleetConfig,
        settings: ModelConfig,
        *,
        tokenizer: Any,
        stop_token_id: int | None,
        trust_remote_code: bool,
        parallelize_fn: Callable[[Any], object] | None,
        reference: bool | None,
        load: bool,
    ) -> Any:
        """Return the model, which stays on the meta device unless `load` is set."""
        # DeepSpeed selects its accelerator on import, which must therefore follow `init_world`.
        from moe_fragment.building.builder import ModelBuilder

        if reference is None:
            reference = settings.adapter is not None
        if tokenizer is None:
            tokenizer = default_tokenizer(config, settings, trust_remote_code=trust_remote_code)
        spec = ModelSpec(settings, tokenizer, stop_token_id, trust_remote_code, parallelize_fn, reference)
        check_buildable(config, spec, config.fleet())
        self.compiles = settings.compile
        self.builder = ModelBuilder(config, spec, self._fabric, self._hooks.log_event)
        if load:
            self.builder.load(config)
            self.frozen_weights = FrozenWeights(self.builder.model, is_unmodified=True)
        return self.builder.model

    def fragment(self, config: FleetConfig, model: Any, weights: Weights | None) -> None:
        """Fragment a loaded model, or one on the meta device whose pretrained values are in `weights`."""
        refuse_engine_settings(config)
        check_locality_bias(model, config)
        placement = place_model(model, config, config.fleet())
        self._initial_experts = InitialExperts.of_loaded(model, keep=config.mode.keeps_replicas)
        if weights is not None:
            self._initial_experts = InitialExperts(model, weights, is_pretrained=True)
        self._frozen_fingerprint = FrozenFingerprint(model, weights)
        fragment(model, placement, self._fabric, rows=DISPATCH_FORMATS[config.experts.dispatch_quantization])

    def create_backend(
        self, config: FleetConfig, model: Any, optimizer: Any, schedule: Schedule, data: object
    ) -> tuple[FleetConfig, Backend]:
        """Agree on the schedule, and create the built-in engine or wrap the script's own optimizer.

        Returns a copy of `config` with the schedule, and the back end. Collective over the fleet.
        """
        builder = self.builder
        if builder is not None:
            builder.check_unchanged()
        if builder is None or model is not builder.model or not isinstance(optimizer, OptimizerConfig | None):
            backend = as_backend(config, model, optimizer, schedule.gradient_accumulation_steps)
            return agree_on_schedule(config, self._fabric, schedule.with_defaults_of(backend), data), backend
        optimizer = optimizer or OptimizerConfig()
        config = agree_on_schedule(config, self._fabric, schedule, data, optimizer)
        if builder.shard is None:
            builder.load(config, sequence_length=schedule.sequence_length, skip_saved=True)
        return config, builder.initialize(config, optimizer)

    def start_training(
        self,
        context: RunContext,
        backend: Backend,
        info: ModelInfo | None,
        tokenizer: Any,
        sequence_length: int,
        outer_optimizer: OuterOptimizer | None,
    ) -> tuple[StepExecutor, TrainState]:
        """Return what runs the model's steps, and what its checkpoints save. Collective over the cluster."""
        module = backend.module
        if tokenizer is None and self.builder is not None:
            tokenizer = self.builder.spec.tokenizer
        info = info or (describe_model(module, self._hooks) if self.builder is None else self.builder.info)
        info = replace(info, initial_experts=info.initial_experts or self._initial_experts)
        record_reference(backend, self._fabric, info)
        executor = build_executor(context, self._hooks, backend, info, sequence_length, outer_optimizer)
        state = build_state(context, executor, info, tokenizer)
        if self.frozen_weights is None and (
            self.builder is None or context.config.script
        ):  # a script may change them
            self.frozen_weights = FrozenWeights(module, is_unmodified=self.builder is not None)
        return executor, describe_weights(state, self.frozen_weights, self._fabric.cluster_gather)

    def start_compiling(self, config: FleetConfig, backend: Backend) -> list[Hooks]:
        """Compile the model's regions from now on, if that was requested. Return the hooks that this needs."""
        if not self.compiles:
            return []
        from moe_fragment.models.decoder_layer import disable_blocks
        from moe_fragment.runtime.compilation import Compilation  # Importing the compiler takes seconds.

        if backend.needs_gradient_order:
            disable_blocks(backend.module)
        return [Compilation(backend.module, self._fabric, self._hooks, config.fabric.load_timeout_s)]

    def base_fingerprint(self, info: ModelInfo) -> str:
        """Return a hash of what training starts from, or an empty string if that is unknown."""
        if info.base is not None:
            adapter = info.base.initial_adapter
            return pretrained_base(
                info.base.fingerprint + ("" if adapter is None else f"+{adapter.fingerprint}")
            )
        return "" if self._frozen_fingerprint is None else self._frozen_fingerprint.compute()
