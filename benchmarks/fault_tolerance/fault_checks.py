"""What `benchmarks.fault_tolerance.faults` finds in logs and checkpoints after a fleet has stopped."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.fault_tolerance.fault_fleets import Run
from benchmarks.fault_tolerance.fault_rank import reads
from moe_fragment.run_directory import checkpoint_path, saved_steps


def examine(run: Run) -> list[str]:
    """Sentences about what must not be; after the run has stopped."""
    return [*_steps(run), *_checkpoints(run)]


def _steps(run: Run) -> Iterator[str]:
    """Every step was taken once, by all who were there."""
    names = run.setting.names
    taken: dict[int, dict[str, set[str]]] = {}
    for name in names:
        before = 0
        for row in run.rows(name, "metrics"):
            if run.setting.is_asynchronous:
                before = row.get("resume_step", before)  # the others may have been behind it
            if "loss" not in row:
                continue
            if row["step"] <= before:
                yield f"{name} has taken step {row['step']} after step {before}"
            before = row["step"]
            taken.setdefault(before, {})[name] = set(names) - set(row.get("absent", ()))
    if not taken:
        yield "nobody has taken a step"
        return
    lacking = sorted(set(range(1, max(taken) + 1)) - taken.keys())
    if lacking:
        yield f"nobody has taken steps {lacking}"
    if run.setting.is_asynchronous:
        return
    for step, present in taken.items():
        lone = [name for name, who in present.items() if len(who) < len(names) and who != {*present}]
        # Who is killed may have written a step that the others then took without it, or not have written its last.
        if len(lone) > 1 and len({frozenset(present[name]) for name in lone}) > 1:
            yield f"step {step}: {present} were there"


def _checkpoints(run: Run) -> Iterator[str]:
    """Trunks are the same, and everybody's data has been read once, and all of it."""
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
        yield f"clusters do not agree on who has read what: {read}"
    for name, checkpoint in zip(run.setting.names, saved, strict=True):
        yield from _data(run, name, step, checkpoint.manifest.consumed)
    apart = run.setting.merges_every and not run.setting.is_asynchronous  # those have come to their end
    kind = "outer_weight" if apart else "weight"
    for name in saved[0].names(kind):
        if "#" in name:
            continue  # an expert
        copies = [
            checkpoint.read(kind, name, 0, checkpoint.manifest.sizes[name])
            for checkpoint in saved
            if checkpoint.holds(kind, name)
        ]
        if any(not torch.equal(copies[0], copy) for copy in copies):
            yield f"{name} differs after step {step}"


def _data(run: Run, cluster: str, last: int, consumed: int) -> Iterator[str]:
    """In the steps that count a cluster has read its sequences one after the other, as far as its checkpoint says."""
    read = reads(run.home, cluster)
    if run.setting.is_asynchronous:
        # What counts is known to whoever has merged it; but nothing may be left out.
        if set().union(*read.values()) != set(range(consumed)):
            yield f"{cluster} has not read all of its first {consumed} sequences, or more"
        return
    due = 0
    for step in counting(run, cluster, last):
        numbers = read.get(step, set())  # none while its trunk is on the way
        if numbers != set(range(due, due + len(numbers))):
            yield f"{cluster} has read {sorted(numbers)} in step {step}, where {due} was next"
            return
        due += len(numbers)
    if due != consumed:
        yield f"{cluster} has read {due} sequences for what counts up to step {last}, and says {consumed}"


def counting(run: Run, cluster: str, last: int) -> list[int]:
    """Steps up to `last` whose gradient is in the trunk of all, or on its way there.

    Where trunks train apart, what a cluster has learnt since a merge is lost with it if it does not live to the next.
    """
    others = [name for name in run.setting.names if name != cluster]
    absent: dict[int, bool] = {row["step"]: False for row in run.steps(cluster)}
    for name in others:
        absent |= {row["step"]: cluster in row.get("absent", ()) for row in run.steps(name)}
    events = [event for name in others for event in run.rows(name, "events")]
    own = run.rows(cluster, "events")  # whoever was alone then knows of the merge
    failed = {event["step"] for event in [*events, *own] if event["kind"] == "sync_failed"}
    back = {
        event["step"] + 1 for event in events if event["kind"] == "joined" and cluster in event["message"]
    }
    every, found, pending = run.setting.merges_every or 1, list[int](), list[int]()
    for step in range(1, last + 1):
        if absent.get(step, True) or step in back:
            pending = []
        if not absent.get(step, True):
            pending.append(step)
        if (step % every == 0 or step - 1 in failed) and step not in failed:
            found, pending = found + pending, []
    return found + pending
