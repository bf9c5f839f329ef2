"""Invariants that the fault-injection benchmark checks in logs and checkpoints after a run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from benchmarks.fault_tolerance.fault_fleets import Run
from benchmarks.fault_tolerance.fault_rank import reads
from moe_fragment.data.data_state import DataState
from moe_fragment.run_directory import checkpoint_path, saved_steps

if TYPE_CHECKING:
    from moe_fragment.checkpoint.format import Manifest


def examine(run: Run) -> list[str]:
    """Return a message for each invariant that the stopped run violates."""
    return [*_steps(run), *_checkpoints(run)]


def _steps(run: Run) -> Iterator[str]:
    """Check that all present clusters took every step exactly once."""
    names = run.setting.names
    taken: dict[int, dict[str, set[str]]] = {}
    for name in names:
        before = 0
        for row in run.rows(name, "metrics"):
            if run.setting.is_asynchronous:
                before = row.get("resume_step", before)  # it may rejoin at an earlier step
            if "loss" not in row:
                continue
            if row["step"] <= before:
                yield f"{name} took step {row['step']} after step {before}"
            if (
                row.get("absent")
                and "placement" not in run.setting.sections
                and not row.get("failover_replicas")
            ):
                yield f"{name} took step {row['step']} with masked experts"
            before = row["step"]
            taken.setdefault(before, {})[name] = set(names) - set(row.get("absent", ()))
    if not taken:
        yield "no cluster took a step"
        return
    missing = sorted(set(range(1, max(taken) + 1)) - taken.keys())
    if missing:
        yield f"no cluster took steps {missing}"
    if run.setting.is_asynchronous:
        return
    for step, present in taken.items():
        lone = [name for name, who in present.items() if len(who) < len(names) and who != {*present}]
        # A killed cluster may have logged a step that the survivors then repeated, or may not have logged its last
        # step.
        if len(lone) > 1 and len({frozenset(present[name]) for name in lone}) > 1:
            yield f"step {step}: clusters logged different memberships: {present}"


def _checkpoints(run: Run) -> Iterator[str]:
    """Check that the trunks are equal and that each sequence was trained on exactly once."""
    import torch

    from moe_fragment.checkpoint.format import Checkpoint

    directories = [run.directory / name for name in run.setting.names]
    common = set.intersection(*(set(saved_steps(directory)) for directory in directories))
    if not common:
        yield "there is no checkpoint that all clusters have"
        return
    step = max(common)
    saved = [Checkpoint(checkpoint_path(directory, step)) for directory in directories]
    read = [checkpoint.manifest.consumed_by for checkpoint in saved]
    if any(one != read[0] for one in read) and not run.setting.is_asynchronous:
        yield f"clusters disagree on the data positions: {read}"
    yield from _data(run, step, [checkpoint.manifest for checkpoint in saved])
    has_global_weights = (
        run.setting.merges_every and not run.setting.is_asynchronous
    )  # asynchronous runs are trained to completion first, so their model weights are compared
    kind = "outer_weight" if has_global_weights else "weight"
    for name in saved[0].names(kind):
        if "#" in name:
            continue  # an expert
        copies = [
            checkpoint.read(kind, name, 0, checkpoint.manifest.sizes[name])
            for checkpoint in saved
            if checkpoint.holds(kind, name)
        ]
        if any(not torch.equal(copies[0], copy) for copy in copies):
            yield f"{name} differs between clusters after step {step}"


def _data(run: Run, last: int, manifests: Sequence[Manifest]) -> Iterator[str]:
    """Check that the `effective_steps` up to `last` read each sequence once, unless the checkpoint has it as unread."""
    trained = Counter[tuple[str, int]]()
    for manifest in manifests:
        cluster = manifest.cluster
        read = reads(run.home, cluster)
        if not run.setting.is_asynchronous:
            for step in effective_steps(run, cluster, last):
                trained.update(read.get(step, ()))  # empty during catch-up
        # Only the parameter server knows which steps took effect, so just check that nothing was skipped.
        elif set().union(*read.values()) != {(cluster, position) for position in range(manifest.consumed)}:
            yield f"{cluster} did not read exactly its first {manifest.consumed} sequences"
    state = DataState.from_json(manifests[0].data_state)
    if state.order is None or state.ledger.pool is None:
        return
    unread = {index for start, end in state.ledger.pool.returned for index in range(start, end)}
    expected = Counter(map(state.order.locate, set(range(state.ledger.pool.frontier)) - unread))
    if repeated := trained - expected:
        yield f"up to step {last}, these sequences were trained on too often: {sorted(repeated)}"
    if skipped := expected - trained:
        yield f"up to step {last}, these sequences were skipped: {sorted(skipped)}"


def effective_steps(run: Run, cluster: str, last: int) -> list[int]:
    """Return the steps up to `last` in which the cluster's updates reached, or will reach, the shared weights.

    Under DiLoCo, a cluster's updates since the last outer step are lost if it fails before the next one.
    """
    others = [name for name in run.setting.names if name != cluster]
    absent: dict[int, bool] = {row["step"]: False for row in run.steps(cluster)}
    for name in others:
        absent |= {row["step"]: cluster in row.get("absent", ()) for row in run.steps(name)}
    events = [event for name in others for event in run.rows(name, "events")]
    own = run.rows(cluster, "events")  # a cluster that was alone is the only one that logged the outer step
    failed = {event["step"] for event in [*events, *own] if event["kind"] == "sync_failed"}
    back = {
        event["step"] + 1 for event in events if event["kind"] == "joined" and cluster in event["message"]
    }
    every, result, pending = run.setting.merges_every or 1, list[int](), list[int]()
    for step in range(1, last + 1):
        if absent.get(step, True) or step in back:
            pending = []
        if not absent.get(step, True):
            pending.append(step)
        if (step % every == 0 or step - 1 in failed) and step not in failed:
            result, pending = result + pending, []
    return result + pending
