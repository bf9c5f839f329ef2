"""Turns the options of `moe-fragment plan` into a job and a fleet, and runs the planner."""

from __future__ import annotations

import contextlib
import datetime
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationError
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

from moe_fragment.planning.bucket_location import bucket_neighbor, with_uploads
from moe_fragment.planning.catalogue.models import find_model, models
from moe_fragment.planning.cost_model.bucket import through_bucket
from moe_fragment.planning.cost_model.dispatch_traffic import with_byte_budget
from moe_fragment.planning.job import Job
from moe_fragment.planning.model_config import read_model_config, resolve_pretrained
from moe_fragment.planning.search.planner import Plan, PlanObjective, plan
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.search.strategies import PLANNED
from moe_fragment.planning.shape import EXACT_FAMILIES, ModelShape, from_transformers
from moe_fragment.planning.simulator.step import Simulator
from moe_fragment.planning.simulator.trace import Trace
from moe_fragment.planning.sites import clusters_lacking_dtype, fleet_of
from moe_fragment.schema import ConfigError, explain
from moe_fragment.settings.activation_checkpointing import Level
from moe_fragment.settings.sections import NO_OUTPUTS, ExchangeMode
from moe_fragment.topology import Topology

_FRESH_DAYS = 180
"""Age in days after which a measurement is reported as stale."""


@dataclass(frozen=True, kw_only=True)
class PlanQuery:
    """The options of a planning request. Fields that are None take their value from the recipe, if there is one."""

    model: str | None = None
    """A catalogue name, hub name, model directory or path to a `config.json`."""
    topology: Path | None = None
    sequence_length: int | None = None
    batch: int | None = None
    tokens: float | None = None
    budget_usd: float | None = None
    deadline_s: float | None = None
    dtype: str | None = None
    """Compute dtype: `bf16`, `fp16`, `fp32` or `fp8`."""
    dispatch_quantization: str | None = None
    traffic_budget: float | None = None
    streams: int | None = None
    mfu: float | None = None
    own_accelerators: Path | None = None
    own_links: Path | None = None
    own_models: Path | None = None
    describe: Callable[[Mapping[str, Any]], ModelShape | None] = lambda config: None
    """Builds a model from its configuration (which needs torch) and returns its shape, or None for an unknown type."""
    pretrained: str | None = None
    """Hub name or directory of the initial weights. Set by `with_weights`."""
    job: Job | None = None
    """The workload that the recipe defines."""
    fleet: Topology | None = None
    """The topology that the recipe defines."""
    emulated: bool = False
    object_store: bool = False
    """Whether the recipe's clusters communicate through a bucket."""
    remote_storage: str | None = None
    """The address to which the recipe uploads its checkpoints."""
    survives_cluster_loss: bool = False
    """Whether to prefer plans that keep training while a cluster is lost, as `init` does for a model it designs."""
    failover: bool = False
    """Whether the recipe sets `fabric.failover_after`."""

    def with_recipe(self, job: Job, fleet: Topology, *, emulated: bool) -> PlanQuery:
        """Return a copy of the query that takes its defaults from a recipe.

        `job` is the recipe's training workload, and `fleet` is the recipe's topology. `emulated` says whether the
        recipe emulates slow links in software. That flag is ignored if the query has its own topology.
        """
        return replace(self, job=job, fleet=fleet, emulated=emulated and self.topology is None)

    def with_weights(self) -> PlanQuery:
        """Return a copy of the query that starts training from the pretrained weights of `self.model`.

        Weights are available only if `self.model` is a model directory or a Hugging Face Hub name. Otherwise the query
        is returned unchanged. It does not matter whether the model is also in the planner's built-in list.
        """
        if self.model is None or not self._is_checkpoint(self.model):
            return self
        return replace(self, pretrained=resolve_pretrained(self.model))

    def _is_checkpoint(self, model: str) -> bool:
        return _names_weights(model) and model not in models(self.own_models)

    def plan(
        self,
        *,
        objective: PlanObjective,
        strategies: Sequence[str] = (),
        exchange: Sequence[str] = (),
        launchable: bool = False,
        together: bool = False,
        recompute: Level | None = None,
        offload: bool | None = None,
    ) -> Plan:
        """Search for the training configurations that best meet `objective`.

        Shows a progress bar if standard error is a terminal.

        Raises:
            ConfigError: an option or file is missing or invalid.
            FieldError: a value is out of range, or no configuration fits in memory.
        """
        if "outputs" in exchange:
            raise ConfigError(f"--exchange: {NO_OUTPUTS}")
        for option, given, known in (
            ("--strategy", strategies, PLANNED),
            ("--exchange", exchange, get_args(ExchangeMode)),
        ):
            for name in given:
                if name not in known:
                    raise ConfigError(f"{option}: expected one of {', '.join(known)}, got {name!r}")
        notes = list[str]()
        job = self._job(notes)
        topology = self.full_topology()
        left_out = dict[str, str]()
        if topology.is_local:
            job = job.model_copy(update={"expert_source": "checkpoint"})
        lacking = clusters_lacking_dtype(topology, job.dtype, self.own_accelerators)
        supported = [name for name in topology.names if name not in lacking]
        if supported and not together:
            topology = topology.only(supported)
            left_out = {name: f"{device} has no {job.dtype} arithmetic" for name, device in lacking.items()}
        fleet, fleet_notes = fleet_of(
            topology,
            dtype=job.dtype,
            streams=self.streams,
            emulated=self.emulated,
            model=self.model,
            mfu=self.mfu,
            own_accelerators=self.own_accelerators,
            own_links=self.own_links,
        )
        fleet = with_uploads(fleet, topology, self.remote_storage)
        if neighbor := bucket_neighbor(topology, self.remote_storage):
            notes.append(f"the bucket is assumed to be in {neighbor.region}")
        with _progress() as progress:
            return plan(
                job,
                through_bucket(fleet) if self.object_store else fleet,
                notes=(*notes, *fleet_notes, *stale_measurement_notes(topology, datetime.date.today())),
                left_out=left_out,
                objective=objective,
                strategies=strategies,  # type: ignore[arg-type]
                exchange=exchange,  # type: ignore[arg-type]
                launchable=launchable,
                together=together,
                recompute=recompute,
                offload=offload,
                object_store=self.object_store,
                failover=self.failover,
                survives_cluster_loss=self.survives_cluster_loss,
                progress=progress,
            )

    def full_topology(self) -> Topology:
        """Return the full topology, including clusters that do not support the job's dtype."""
        if self.topology is not None:
            return Topology.load(self.topology)
        if self.fleet is None:
            raise ConfigError("--topology: required without a recipe")
        return self.fleet

    def _job(self, notes: list[str]) -> Job:
        given: dict[str, Any] = {"activation_checkpointing": False}  # The default in recipes.
        if self.job is not None:
            given = self.job.model_dump() | {"saves_periodically": True}  # Every plan gets an interval.
        # A recipe's job already reflects a pretrained `--model`.
        if self.model is not None and not (self.job and self.pretrained):
            if self.job and self.job.model.trainable:
                raise ConfigError(
                    f"--model: {self.model!r} describes only an architecture and has no weights. The recipe uses LoRA "
                    "or frozen parameters, which need pretrained weights. Pass a Hugging Face Hub name or a model "
                    "directory."
                )
            given["model"] = self._model(self.model, notes)
            if self._is_checkpoint(self.model):
                given["is_pretrained"] = True
        for field in Job.model_fields.keys() - {"model"}:
            if (value := getattr(self, Job.documented_name(field), None)) is not None:
                given[field] = value
        if self.sequence_length is not None:
            given |= {"mean_length": None, "max_length": None, "packed_length": None}
        if self.dtype == "fp8":
            given |= {"dtype": "bf16", "fp8": True}
        for field in ("model", "sequence_length", "batch"):
            if given.get(field) is None:
                raise ConfigError(f"--{field.replace('_', '-')}: required without a recipe")
        if self.tokens is None and (self.batch is not None or self.sequence_length is not None):
            given["tokens"] = None  # The recipe's token count does not apply to another batch size.
        try:
            return Job(**given)
        except ValidationError as error:
            raise ConfigError(explain(error, "plan")) from None

    def _model(self, text: str, notes: list[str]) -> Any:
        is_path = text.lower().endswith(".json") or ("/" in text and os.path.isdir(os.path.expanduser(text)))
        if not is_path and self.pretrained is None:
            known = models(self.own_models)
            try:
                name = find_model(known, text)
            except ValueError as error:
                if not _names_weights(text):
                    raise ConfigError(
                        f"--model: {error}; a hub name (OWNER/NAME), a model directory or a config.json also works"
                    ) from None
            else:
                notes.append(f"{name}: model shape from the catalogue ({known[name].as_of})")
                return known[name].shape
        config = read_model_config(text)
        # A recipe for training from scratch can be written only from a shape that the formulas describe.
        if config.get("model_type") in EXACT_FAMILIES and not _names_weights(text):
            with contextlib.suppress(ConfigError):
                return from_transformers(config)
        try:
            shape = self.describe(config)
            if shape is None:
                notes.append(
                    f"{text}: parameters estimated from the configuration, without building the model"
                )
                if isinstance(config.get("text_config"), dict):
                    config = config["text_config"]
                return from_transformers(config) if "num_hidden_layers" in config else config
        except ConfigError as error:
            raise ConfigError(f"{text}: {error}") from None
        return shape


def _names_weights(model: str) -> bool:
    return os.path.isdir(os.path.expanduser(model)) or ("/" in model and not model.lower().endswith(".json"))


def stale_measurement_notes(topology: Topology, today: datetime.date) -> Iterator[str]:
    """Yield a warning for each measurement that is old enough for the hardware to have changed."""
    clusters = [(entry.name, entry.measured) for entry in topology.clusters]
    links = [(f"{entry.source} to {entry.target}", entry.measured) for entry in topology.links]
    for name, measured in (*clusters, *links):
        days = (today - datetime.date.fromisoformat(measured.as_of)).days if measured else 0
        if days > _FRESH_DAYS:
            yield f"{name} was measured {days} days ago; run `moe-fragment profile` to update it"


def write_trace(row: PlanRow, path: Path) -> None:
    """Simulate the first training steps of the plan `row`, and write a Perfetto trace to `path`.

    The trace ends after the first synchronization between clusters or after four steps, whichever comes first.
    """
    trace = Trace(row.clusters)
    simulator = Simulator(
        with_byte_budget(row.job, row.fleet, row.prediction.step_s), row.fleet, row.candidate, trace
    )
    for index in range(min(row.candidate.every, 4)):
        simulator.step(index)
    trace.write(path)


@contextlib.contextmanager
def _progress() -> Iterator[Any]:
    """Yield a progress callback that draws a bar on standard error if that is a terminal."""
    console = Console(stderr=True)
    if not sys.stderr.isatty():
        yield lambda part, done: None
        return
    columns = TextColumn("{task.description}"), BarColumn()
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("planning", total=1.0)
        yield lambda part, done: bar.update(task, description=part, completed=done)
