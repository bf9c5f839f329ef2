"""Chooses the cluster that writes the model, and repeats the save after a failed transfer."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import torch

from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.export.running import ModelWriter
from moe_fragment.runtime.between_steps import BetweenSteps, ModelUnavailableError
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.model_saving.agreement import Agreement, SaveInterruptedError
from moe_fragment.runtime.model_saving.collection import Collection, WeightsOnly
from moe_fragment.schema import ConfigError


class ModelSaver:
    """Implements `FleetManager.save_model`. `outermost` is the model with its wrappers."""

    def __init__(
        self,
        context: RunContext,
        hooks: HookDispatcher,
        checkpointer: Checkpointer,
        between_steps: BetweenSteps,
        outermost: torch.nn.Module,
    ) -> None:
        self._context = context
        self._hooks = hooks
        self._fabric = context.fabric
        self._checkpointer = checkpointer
        self._between_steps = between_steps
        self._outermost = outermost

    def save(self, out: Path, *, cluster: str | None, merge: bool, dtype: torch.dtype | None) -> str:
        """Write the model on `cluster`, by default the first that is training. Return that cluster's name."""
        fabric = self._fabric
        between_steps = self._between_steps
        if fabric.in_commit_scope:
            raise RuntimeError("save_model() was called during a step; call it after the `with step:` block")
        if cluster is not None and cluster not in fabric.names:
            raise ConfigError(
                f"save_model: cluster must be one of {', '.join(fabric.names)}, got {cluster!r}"
            )
        output = ModelWriter(
            state=self._checkpointer.state,
            outermost=self._outermost,
            cluster_directory=self._context.directory,
            out=out,
            merge=merge,
            dtype=dtype,
        )
        with between_steps.saving_on_failure():
            obstacle = between_steps.obstacle
            if not obstacle:
                between_steps.wait_for_peers()
            for _ in range(between_steps.attempts):
                try:
                    return self._attempt(output, cluster, obstacle)
                except SaveInterruptedError as error:
                    reason = str(error)
            raise ModelUnavailableError(
                f"save_model() failed: {reason}. Call it again when all clusters are connected, or run "
                "`moe-fragment export` on the run"
            )

    def _attempt(self, output: ModelWriter, cluster: str | None, obstacle: str) -> str:
        fabric = self._fabric
        progress = self._between_steps.progress
        agreement = Agreement(
            fabric, progress.step, attempts=self._between_steps.attempts, alone=bool(obstacle)
        )
        if len(set(agreement.gather(cluster).values())) > 1:
            raise ConfigError("save_model: the argument `cluster` must be equal on all clusters")
        writer = fabric.contributing[0] if cluster is None else fabric.names.index(cluster)
        if writer not in fabric.contributing:
            raise ModelUnavailableError(
                f"cluster {cluster} is absent or catching up; save the model on another cluster"
            )
        with closing(Collection(self._context, self._checkpointer, progress, agreement)) as collection:
            if obstacle and collection.remote_parts([writer]):
                raise ModelUnavailableError(f"save_model() needs the weights of all clusters, but {obstacle}")
            if obstacle and fabric.cluster != writer:
                return fabric.names[writer]
            agreement.run_on(writer, output.check)
            sources = collection.collect(writer)
            oldest = min(source.step for source in sources)
            warnings = []
            if oldest < progress.step:
                warnings.append(
                    f"the experts of an absent cluster are from step {oldest}, not {progress.step}"
                )
            checkpoints = (WeightsOnly(Path(source.path)) for source in sources)
            agreement.run_on(writer, lambda: output.write(list(checkpoints), warnings))
        message = f"cluster {fabric.names[writer]} saved the model of step {progress.step}"
        if fabric.cluster == writer:
            message += f" to {output.out}"
        self._hooks.log_event("model_saved", "; ".join([message, *warnings]))
        return fabric.names[writer]
