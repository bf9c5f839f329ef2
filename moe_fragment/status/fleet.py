"""Combines the clusters' logs into the status of a run."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.catalog.best import find_best
from moe_fragment.catalog.early_stop import EarlyStop
from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.catalog.lost_experts import describe_loss, lost_clusters
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.restore import newest_healthy_state, plan_restore, restorable_states
from moe_fragment.catalog.states import State
from moe_fragment.observe.follow import is_waiting
from moe_fragment.observe.layout import SCHEMA_FILE, RunLogError, Schema
from moe_fragment.remote_storage.address import remote_address
from moe_fragment.remote_storage.record import find_uploaded_best
from moe_fragment.run_directory import (
    CheckpointError,
    is_script_finished,
    lock_holder,
    read_finished_elsewhere,
    read_total_steps,
)
from moe_fragment.schema import load_json, load_yaml
from moe_fragment.settings.spelling import to_standard
from moe_fragment.status.backups import describe_backups
from moe_fragment.status.cluster import ClusterTail, leave_out_slowed_steps
from moe_fragment.status.cost import estimate_cost
from moe_fragment.status.health import describe_health
from moe_fragment.status.samples import latest_samples
from moe_fragment.status.sources import RUNNING, DirectorySource, RemoteSource, Source
from moe_fragment.topology import Topology


def fleet_status(run: str | Path) -> dict[str, Any]:
    """Return the status of a run directory, a cluster's directory, or a run in remote storage, as JSON values.

    A value that is not known is None. Ages and durations are in seconds. The keys are:

    * `run`, `location`, `emulated`.
    * `state`: `starting`, `training`, `waiting` (for a lost cluster), `uploading`, `stopped` or `finished`.
    * `step` (the latest that all present clusters have logged), `step_age_s`, `total_steps`, `time_left_s`.
    * `loss`, `tokens_per_s`, and `evaluation` with its `step` and `loss`.
    * `samples`: the latest generated answers, each with the fields of `observe.samples.Sample`.
    * `evaluations`: the same for all evaluations so far, oldest first.
    * `sources`: the latest validation loss of each corpus. `mfu`: the fleet's recent value, from 0 to 1.
    * `experts`: their `total` in all layers, and how many were `dead` or `overloaded` in the last 20 steps.
    * `step_time`: by cluster, the mean `step_s` of its last `steps`, the seconds of its `parts` (see
      `observe.step_time`), and the further `between_steps_s` for logging, evaluations and saves. Like the other
      speeds, it leaves out steps that compiled or were traced.
    * `compiling`: the clusters that are compiling in the current step.
    * `backups`: by cluster, the `step`, `holder`, `holder_absent`, `age_s` and `steps_behind` of its newest expert
      backup, or None if it needs one and has none.
    * `cost_left`: the `usd` that the present clusters cost until the end, as `rent_usd` and `traffic_usd`. The rent of
      the clusters in `catalogue_priced` is the lowest listed one, and that of those in `unpriced` is left out.
    * `best`: the `step` that `export --step best` would choose, with its `metric`, its `value` and `unconfirmed`.
    * `early_stop`: the `step` at which early stopping ends the run, and a `message`.
    * `untrained`: the number of planned `samples` that a finished run has not trained on, and a `message`.
    * `checkpoint`: the `step` and `age_s` of the checkpoint that a resume or an export would choose, or if that has
      diverged, of the last healthy one. `unconfirmed` lists the clusters whose directories are not here to show that.
      If the run cannot resume, `problem` says why.
    * `unhealthy`: the `step`, `cluster` and `reason` of each later checkpoint that has diverged or is corrupt.
    * `restorable`: the same for every step that can be requested. `stale_experts` maps a cluster to the older step of
      its experts, `rolled_back` says whether the run has given the step up, and `diverged` whether it is unhealthy.
    * `remote_storage`: its `address`, whether it is `encrypted`, and the same for its newest `checkpoint`.
    * `clusters`: for each, `name`, `state` (as above, or `absent`), `present`, `step`, `step_age_s`, `loss`,
      `tokens_per_s` and `checkpoint_step`. A cluster without a log here has only what the other clusters know.

    Raises:
        ValueError: the run cannot be read.
    """
    address = remote_address(run)
    return describe_source(DirectorySource(Path(run)) if address is None else RemoteSource(address))


def describe_source(source: Source) -> dict[str, Any]:
    """Return `fleet_status` of a run that has been opened."""
    is_remote = isinstance(source, RemoteSource)
    logs = {path.name: ClusterTail(path) for path in source.directories if (path / SCHEMA_FILE).exists()}
    if not logs:
        if not is_remote and lock_holder(Path(source.location)) is not None:
            return _EMPTY | {"run": source.name, "location": source.location, "state": "starting"}
        raise RunLogError(f"{source.location}: holds no run log; the run has not started, or is elsewhere")
    leave_out_slowed_steps(logs.values())
    now = time.time()
    newest = max(logs.values(), key=lambda log: (log.last.get("time", 0), log.active_at))
    schema, recipe = Schema.read(newest.directory), _recipe(newest.directory)
    stop = EarlyStop.read(newest.directory)
    total = stop.step if stop else _total_steps(newest.directory, recipe)
    logs = {name: log for name, log in logs.items() if name in schema.clusters}  # without retired clusters
    states = {name: _state(source, log, now, total) for name, log in logs.items()}
    absent = newest.absent()
    if any(state in ("training", "waiting") for state in states.values()):
        idle = [name for name, state in states.items() if state in ("starting", "stopped")]
        absent |= {name for name in idle if logs[name].step != total}
    present = [log for name, log in logs.items() if name not in absent] or [newest]
    step = min(log.step for log in present)
    catalog = source.catalog(logs, schema.clusters)
    checkpoints = _describe_checkpoints(catalog, now)
    checkpoint = checkpoints["checkpoint"]
    diverged = [
        entry for entry in checkpoints["restorable"] if entry["diverged"] and not entry["rolled_back"]
    ]
    has_final = (
        bool(total)
        and step == total
        and any(entry and entry["step"] == total for entry in (checkpoint, *diverged))
    )
    is_finished = has_final or all(
        is_script_finished(log.directory) or read_finished_elsewhere(log.directory) for log in present
    )
    state = next(
        (name for name in RUNNING if name in states.values()), "finished" if is_finished else "stopped"
    )
    if state == "training" and is_finished and not source.knows_processes:
        state = "finished"
    step_s = max((log.step_s for log in present if log.step_s), default=None)
    # A cluster on a new disk lacks earlier evaluations, and an absent one may have some that were rolled back.
    evaluated = {step: row for log in (*present, newest) for step, row in log.evaluations().items()}
    evaluations = [{"step": step, "loss": row.get("loss")} for step, row in sorted(evaluated.items())]
    untrained = newest.untrained()
    topology = _topology(newest.directory)
    time_left_s = 0.0 if is_finished else None
    cost_left = None
    if step_s and total and not is_finished:
        steps_left = max(0, total - step)
        time_left_s = step_s * steps_left
        if topology is not None:
            cost_left = estimate_cost(
                present, topology, _remote_storage_setting(recipe), steps=steps_left, step_s=step_s
            )
    backups = describe_backups(
        catalog,
        schema.clusters,
        {name: log.step for name, log in logs.items()},
        absent,
        now,
        has_separate_disks=topology is not None and not topology.is_local,
    )

    def describe(name: str) -> dict[str, Any]:
        log, own = logs.get(name), states.get(name, state)
        if name in absent and own != "uploading" and state != "starting":
            own = "absent"
        elif state == "finished" or (is_finished and own == "stopped"):
            own = state
        return {
            "name": name,
            "state": own,
            "present": name not in absent and own in ("training", "waiting"),
            "step": log and log.step,
            "step_age_s": log and _age_s(log.last.get("time"), now),
            "loss": log and _loss([log], log.step),
            "tokens_per_s": log and log.tokens_per_s,
            "checkpoint_step": _newest_step(catalog, name),
        }

    remote = source.remote_storage()
    if remote is not None:
        remote["checkpoint"] = checkpoint if is_remote else _aged(remote["checkpoint"], now, [])
    return _EMPTY | {
        "run": source.name,
        "location": source.location,
        "emulated": schema.emulated,
        "state": state,
        "step": step,
        "step_age_s": _age_s(newest.last.get("time"), now),
        "total_steps": total,
        "time_left_s": time_left_s,
        "cost_left": cost_left,
        "loss": _loss(present, step),
        "tokens_per_s": sum(log.tokens_per_s or 0.0 for log in present) or None,
        "samples": latest_samples(log.directory for log in logs.values()),
        "evaluation": evaluations[-1] if evaluations else None,
        "evaluations": evaluations,
        "best": None if checkpoints.get("problem") else _describe_best(catalog, source.directories),
        "early_stop": stop and {"step": stop.step, "message": stop.message},
        "untrained": untrained
        and {"samples": untrained["fields"].get("samples"), "message": untrained["message"]},
        **checkpoints,
        **describe_health(present, evaluated[max(evaluated)] if evaluated else {}),
        "compiling": [name for name, log in logs.items() if states[name] == "training" and log.is_compiling],
        "backups": backups,
        "remote_storage": remote,
        "clusters": [describe(name) for name in schema.clusters],
    }


_EMPTY: dict[str, Any] = {
    **dict.fromkeys(
        ("run", "location", "emulated", "state", "step", "step_age_s", "total_steps", "time_left_s")
    ),
    **dict.fromkeys(
        ("loss", "tokens_per_s", "evaluation", "untrained", "checkpoint", "problem", "remote_storage")
    ),
    "best": None,
    "cost_left": None,
    "experts": None,
    "mfu": None,
    "sources": {},
    "step_time": {},
    "compiling": [],
    "backups": {},
    "early_stop": None,
    "evaluations": [],
    "restorable": [],
    "unhealthy": [],
    "samples": [],
    "clusters": [],
}


def _describe_checkpoints(catalog: Catalog, now: float) -> dict[str, Any]:
    def describe(state: State) -> dict[str, Any]:
        return {"step": state.step, "age_s": _age_s(state.saved_at, now), "unconfirmed": state.unconfirmed}

    try:
        chosen = plan_restore(catalog).state
    except CheckpointError as error:
        return {
            "checkpoint": None,
            "problem": str(error),
            "restorable": [],
            "unhealthy": _unhealthy(catalog, 0),
        }
    restorable = [
        describe(state)
        | {
            "stale_experts": state.stale,
            "rolled_back": not catalog.latest.includes(state.trunk.identity, state.step),
            "diverged": bool(state.divergence),
        }
        for state in restorable_states(catalog)
        if state.step and not _is_remnant(state, chosen)
    ]
    safe = chosen and newest_healthy_state(catalog, chosen)
    unhealthy = _unhealthy(catalog, safe.step if safe else 0)
    lost = lost_clusters(catalog, chosen) if chosen and not chosen.unconfirmed else []
    return {
        "checkpoint": safe and describe(safe),
        "problem": describe_loss(lost) if lost else None,
        "restorable": restorable,
        "unhealthy": unhealthy,
    }


def _describe_best(catalog: Catalog, directories: Sequence[Path]) -> dict[str, Any] | None:
    def describe(best: Evaluation, unconfirmed: list[str]) -> dict[str, Any]:
        return {"step": best.step, "metric": best.metric, "value": best.value, "unconfirmed": unconfirmed}

    if (record := find_uploaded_best(directories, catalog)) and record.best:
        return describe(record.best, [])
    best = find_best(catalog, may_be_elsewhere=True)
    if best is None:
        return None
    return describe(best.evaluation, [] if best.is_complete else best.state.unconfirmed)


def _unhealthy(catalog: Catalog, safe_step: int) -> list[dict[str, Any]]:
    reasons = {
        (piece.step, piece.cluster): piece.corruption or piece.divergence
        for piece in (*catalog.pieces, *catalog.damaged)
        if piece.has_trunk and piece.step > safe_step and catalog.latest.includes(piece.identity, piece.step)
    }
    return [
        {"step": step, "cluster": cluster, "reason": reason}
        for (step, cluster), reason in sorted(reasons.items())
        if reason
    ]


def _is_remnant(state: State, chosen: State | None) -> bool:
    """Return whether `state` is an earlier step of which some clusters have deleted or lost their parts."""
    if chosen is None or state.step >= chosen.step:
        return False
    return state.is_unfinished or bool(state.ahead) or bool(state.missing & ~chosen.missing)


def _newest_step(catalog: Catalog, cluster: str) -> int | None:
    own = [piece for piece in catalog.pieces if piece.cluster == cluster and piece.has_trunk]
    return max((piece.step for piece in own if not piece.is_set_aside), default=None)


def _state(source: Source, log: ClusterTail, now: float, total: int | None) -> str:
    state = source.state(log, now)
    if state == "starting" and log.step == total:  # the launcher is waiting for other clusters
        return "stopped"
    return "waiting" if state == "training" and is_waiting(log.directory) else state


def _recipe(directory: Path) -> dict[str, Any]:
    try:
        return to_standard(load_yaml(directory / "recipe.yaml"))
    except ValueError:
        return {}


def _topology(directory: Path) -> Topology | None:
    try:
        return Topology.load(directory / "topology.yaml")
    except ValueError:
        return None


def _remote_storage_setting(recipe: Mapping[str, Any]) -> str | None:
    train = recipe.get("train")
    address = train.get("remote_storage") if isinstance(train, dict) else None
    return address if isinstance(address, str) else None


def _total_steps(directory: Path, recipe: Mapping[str, Any]) -> int | None:
    train = recipe.get("train")
    steps = (train.get("steps") if isinstance(train, dict) else 0) or read_total_steps(directory)
    if not steps:
        with contextlib.suppress(ValueError, KeyError, TypeError):
            steps = load_json(directory / "data.json")["steps"]  # derived from `train.epochs`
    return steps if isinstance(steps, int) and steps else None


def _loss(logs: Sequence[ClusterTail], step: int) -> float | None:
    """Return the token-weighted mean loss at `step`. A log that is far ahead contributes its last step."""
    rows = [row for log in logs if (row := log.rows.get(step, log.last)).get("tokens", 0) >= 1]
    if not rows or any(row.get("loss") is None for row in rows):
        return None
    return float(sum(row["loss"] * row["tokens"] for row in rows) / sum(row["tokens"] for row in rows))


def _age_s(at: float | None, now: float) -> float | None:
    return None if at is None else max(0.0, now - at)


def _aged(checkpoint: tuple[int, float] | None, now: float, unconfirmed: list[str]) -> dict[str, Any] | None:
    if checkpoint is None:
        return None
    return {"step": checkpoint[0], "age_s": _age_s(checkpoint[1], now), "unconfirmed": unconfirmed}
