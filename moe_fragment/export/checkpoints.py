"""Opens the checkpoints of the state that the catalog's plan chooses."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch

from moe_fragment.catalog.best import find_best
from moe_fragment.catalog.best_warnings import (
    best_step_warnings,
    describe_missing_best,
    mismatch_warnings,
    newest_step_warnings,
)
from moe_fragment.catalog.lost_experts import describe_loss, lost_clusters
from moe_fragment.catalog.ownership import check_ownership
from moe_fragment.catalog.pieces import Catalog, Piece
from moe_fragment.catalog.restore import Plan, Policy, describe_damage, plan_restore
from moe_fragment.catalog.run import list_run
from moe_fragment.catalog.warnings import later_step_warnings
from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.remote_storage.address import remote_address
from moe_fragment.remote_storage.record import SyncRecord, find_uploaded_best
from moe_fragment.run_directory import LAUNCHED_CONFIG, DamagedError

StepChoice = int | Literal["best"] | None
"""A step, the one with the best evaluation, or None for the one from which the run would resume."""


@dataclass
class StoredRun:
    """A run to export from.

    Attributes:
        directory: has the logs and the tokenizer, in one subdirectory per cluster.
        advice: how to get checkpoints that are not in the catalog.
        fetch: returns the directory of a piece.
    """

    directory: Path
    catalog: Catalog
    advice: str
    fetch: Callable[[Piece], Path] = lambda piece: Path(piece.path)

    @staticmethod
    def in_directory(run: Path) -> StoredRun:
        """List a run directory. Raise `CheckpointError` if it has no checkpoints."""
        directories = sorted(run.glob("*/"))
        catalog = list_run(directories)
        if not catalog.pieces and not catalog.damaged:
            raise CheckpointError(
                f"{run}: no checkpoints found; pass the run directory, which has one subdirectory per cluster"
            )
        recipe = shlex.quote(str(run)) if (run / LAUNCHED_CONFIG).is_file() else "RECIPE"
        copying = "or copy the run directories of all clusters into this directory."
        advice = f"Run `moe-fragment collect {recipe}`, {copying}"
        if record := next(filter(None, map(SyncRecord.read, directories)), None):
            advice = f"Export from {record.address}, {copying}"
        return StoredRun(run, catalog, advice)

    def read[T](self, step: StepChoice, use: Callable[[Plan, dict[str, Checkpoint]], T]) -> T:
        """Call `use` with the checkpoints of `step`, by default the newest. Plan again whenever one proves damaged."""
        while True:
            plan = self._plan(step)
            assert plan.state is not None
            pieces = plan.state.pieces
            checkpoints: dict[str, Checkpoint] = {}
            try:
                for number, piece in enumerate(pieces):
                    is_member = piece is plan.state.members.get(piece.cluster)
                    name = piece.cluster if is_member else f"{piece.cluster}/{number}"
                    checkpoints[name] = Checkpoint(self.fetch(piece))
                return use(plan, checkpoints)
            except DamagedError as error:
                named = [
                    piece
                    for piece, checkpoint in zip(pieces, checkpoints.values(), strict=False)
                    if error.damage.startswith(f"{checkpoint.path}/")
                ]
                if not (damaged := pieces[len(checkpoints) :] or named):
                    raise
                self.catalog = self.catalog.with_damage({damaged[0].key: error.damage})

    def describe_mismatch(self) -> list[str]:
        """Warn if the evaluation of the best step has measured other weights than an export writes."""
        best = find_best(self.catalog)
        return mismatch_warnings(best.evaluation) if best else []

    def describe_alternatives(self, step: StepChoice, plan: Plan, logged_step: int) -> list[str]:
        """Name the steps that the user may prefer to the plan for `step`. See also `later_step_warnings`."""
        assert plan.state is not None
        if step == "best" and (best := find_best(self.catalog)):
            return best_step_warnings(self.catalog, best, self.advice)
        warnings = later_step_warnings(self.catalog, plan, logged_step, self.advice)
        return [*warnings, *newest_step_warnings(self.catalog, plan.state)] if step is None else warnings

    def _plan_best(self) -> Plan:
        check_ownership(self.catalog)
        best = find_best(self.catalog)
        if best is None:
            raise CheckpointError(
                describe_damage(self.catalog) + describe_missing_best(self.catalog, self.advice)
            )
        return Plan(state=best.state)

    def _plan(self, step: StepChoice) -> Plan:
        if isinstance(step, str) and step != "best":
            raise CheckpointError(f"step: expected a number or 'best', got {step!r}")
        try:
            plan = (
                self._plan_best() if step == "best" else plan_restore(self.catalog, policy=Policy(step=step))
            )
        except CheckpointError as error:
            raise CheckpointError(f"{self.directory}: {error}") from None
        if plan.state is None:
            raise CheckpointError(
                f"{self.directory}: there is no step that all clusters saved. {self.advice}"
            )
        for piece in self.catalog.damaged:
            if piece.step == step and piece.cluster in plan.state.lacking and plan.state.is_unfinished:
                raise CheckpointError(f"{piece.damage}; export another step")
        if plan.state.missing and plan.state.unconfirmed:
            raise CheckpointError(
                f"{self.directory}: no checkpoints found for {', '.join(plan.state.unconfirmed)}, and the other "
                f"clusters hold only part of the model. {self.advice}"
            )
        if lost := lost_clusters(self.catalog, plan.state):
            raise CheckpointError(f"{self.directory}: {describe_loss(lost)}")
        return plan


def locate_run(run: str | Path, step: StepChoice) -> str | None:
    """Return the address in remote storage from which to export `step`, or None to export from the directory `run`."""
    address = remote_address(run)
    if address is not None or step != "best":
        return address
    directories = sorted(Path(run).glob("*/"))
    record = find_uploaded_best(directories, list_run(directories))
    return None if record is None else record.address


def open_checkpoints(run: Path, step: StepChoice = None) -> dict[str, Checkpoint]:
    """Open the checkpoints saved at `step`, by default the one that a resume would choose, and return them by cluster.

    If experts come from elsewhere, such as an absent cluster's older checkpoint, those sources follow under keys of the
    form `CLUSTER/NUMBER`.

    Raises:
        CheckpointError: a required checkpoint is missing.
    """
    return StoredRun.in_directory(run).read(step, lambda _, checkpoints: checkpoints)


def whole_state(checkpoints: Mapping[str, Checkpoint]) -> dict[str, torch.Tensor]:
    """Merge the checkpoints of all clusters into one fp32 state dict.

    Raise `CheckpointError` if an expert is missing, or if two copies of the same parameter differ.
    """
    joined = ConsolidatedModel(checkpoints)
    return {name: joined.read(name) for name in joined.outline}


def check_tensors(
    model: torch.nn.Module, saved: Mapping[str, torch.Tensor], required: set[str], path: Path
) -> None:
    """Raise a CheckpointError unless all `required` tensors are saved, and all saved tensors fit the model."""
    shapes = {name: tensor.shape for name, tensor in model.state_dict().items()}
    wrong = sorted(required - saved.keys())
    wrong += sorted(name for name, tensor in saved.items() if tensor.shape != shapes.get(name))
    if wrong:
        raise CheckpointError(
            f"{path}: the checkpoint does not fit {type(model).__name__}; tensors that are missing, unexpected "
            f"or of the wrong shape include {wrong[:3]}"
        )
