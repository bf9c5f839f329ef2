"""Background saves equal blocking ones and survive kills and full disks. A resumed rank reads only its own state."""

import os
import signal
import threading
from itertools import chain
from unittest import mock

import psutil
import pytest

from moe_fragment.checkpoint import format as checkpoint
from moe_fragment.checkpoint import staging
from moe_fragment.checkpoint.canonical_state import owned_ranges
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.resume import Resume
from moe_fragment.observe import RunLog
from moe_fragment.run_directory import checkpoint_path, partial_path, read_manifest, saved_steps, step_of
from tests.fleet.commands import until
from tests.fleet.harness import FleetFailure
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.train.runs import losses_of, recipe_for, refused, run_on, sequences_read, state_of, train

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]
STREAMING = {"sync": {"strategy": "streaming_diloco", "every": 4, "fragments": 2, "overlap": 1}}


def before_writing(act):
    """Call `act(step, path)` before this rank writes its file of a checkpoint."""
    write = checkpoint.write_rank_file

    def patched(path, tensors):
        act(step_of(path.parent), path)
        return write(path, tensors)

    return mock.patch.object(checkpoint, "write_rank_file", patched)


def logged_saves(run, cluster):
    return RunLog(run).events.query(f"kind == 'checkpoint' and cluster == '{cluster}'")["step"].tolist()


def train_with_late_writes(rank, recipe):
    """Write each periodic checkpoint only after two more steps have changed the state."""
    with run_on(rank, recipe) as run:

        def delay(step, _):
            until(lambda: run.fleet.progress.step >= min(step + 2, 9), 60, lambda: "training is blocked")

        with before_writing(delay):
            run.train()


def train_without_spare_memory(rank, recipe):
    threads = set()
    with (
        mock.patch.object(staging, "spare_memory_bytes", return_value=2**40 * rank.place.rank),
        before_writing(lambda *_: threads.add(threading.current_thread())),
    ):
        train(rank, recipe)
    assert threads == {threading.main_thread()}


@pytest.mark.parametrize(("zero", "sections"), [("zero3-bf16", {}), ("zero1-fp32", STREAMING)])
def test_background_and_blocking_saves_write_the_same_bytes(fleets, tmp_path, zero, sections):
    files = []
    for case in (train_with_late_writes, train_without_spare_memory):
        run, options = tmp_path / case.__name__, {"steps": 9, "checkpoint_every": 3, "keep_checkpoints": 3}
        fleets(2, 1).run(case, recipe_for(tmp_path, name=run.name, zero=zero, sections=sections, **options))
        assert logged_saves(run, "ada") == saved_steps(run / "ada") == [3, 6, 9]
        files.append(
            [read_manifest(path)[0] | {"identity": None} for path in sorted(run.glob("*/checkpoints/*"))]
        )
    assert files[0] == files[1]


def test_fallback_leaves_nothing_of_a_corrupt_checkpoint(fleets, tmp_path):
    """The checkpoint of step 3 has an outer step in flight, and that of step 2 has none."""
    recipe = recipe_for(tmp_path, sections=STREAMING, checkpoint_every=1, keep_checkpoints=6)
    fleets(2, 1).run(train, recipe)
    resumed = copy_run_until(tmp_path, recipe, 3, "resumed")
    older, newer = (checkpoint_path(tmp_path / "resumed/ada", step) for step in (2, 3))
    for path in (older, newer):
        assert bool(read_manifest(path)[0]["sync"]["rounds"][0]["in_flight"]) == (path == newer)
    with (newer / "rank-00001.safetensors").open("r+b") as file:
        file.seek(os.fstat(file.fileno()).st_size // 2)
        file.write(b"damage")
    assert fleets(2, 1).run(train, resumed) == [[2, 2], [2]]
    assert_same_bits(state_of(tmp_path, resumed, 6), state_of(tmp_path, recipe, 6))


def die_while_saving(rank, recipe):
    """Kill one rank with part of its file of step 6 written, after training has moved on and bob has saved."""
    with run_on(rank, recipe) as run:
        bob = run.fleet.directory.with_name("bob")

        def die(step, path):
            if step == 6 and rank.place.rank == 1:
                path.write_bytes(bytes(1000))
                until(lambda: run.fleet.progress.step == 8 and 6 in saved_steps(bob), 60, lambda: "blocked")
                os.kill(os.getpid(), signal.SIGKILL)

        with before_writing(die):
            run.train()


def test_kill_during_a_save_loses_no_checkpoint_and_repeats_no_sequence(fleets, tmp_path):
    whole, killed = (
        recipe_for(tmp_path, name=name, steps=9, checkpoint_every=3, keep_checkpoints=1) for name in "ab"
    )
    expected = fleets(2, 1).run(sequences_read, whole, 9)
    with pytest.raises(FleetFailure, match="exit code -9"):
        fleets(2, 1).run(die_while_saving, killed)
    assert partial_path(tmp_path / "b/ada", 6).exists()
    assert logged_saves(tmp_path / "b", "ada") == saved_steps(tmp_path / "b/ada") == [3]
    actual = fleets(2, 1).run(sequences_read, killed, 9)
    assert [*chain(*actual)] == [numbers[len(numbers) // 3 :] for numbers in chain(*expected)]
    assert_same_bits(state_of(tmp_path, killed, 9), state_of(tmp_path, whole, 9))
    assert losses_of(tmp_path, killed) == losses_of(tmp_path, whole)
    assert not partial_path(tmp_path / "b/ada", 6).exists()


def fill_the_disk(rank, recipe):
    def fill(step, path):
        if step == 2 and rank.place.rank == rank.place.size - 1:
            path.symlink_to("/dev/full")

    with before_writing(fill):
        return refused(rank, recipe)


def test_full_disk_stops_training_on_all_ranks(fleets, tmp_path):
    recipe = recipe_for(tmp_path, checkpoint_every=1, keep_checkpoints=1)
    for error in chain(*fleets(2, 1).run(fill_the_disk, recipe)):
        assert error.startswith("FleetError: ")
        assert "step-00000002: cannot be written ([Errno 28] No space left on device)" in error
    assert [path.name for path in tmp_path.glob("run/*/checkpoints/*")] == ["step-00000001"] * 2
    assert logged_saves(tmp_path / "run", "ada") == [1]


def leave_the_loop_during_a_failing_save(rank, recipe, saves):
    def fill(step, path):
        if step == 2:
            until(lambda: run.fleet.progress.step == 3, 60, lambda: "training is blocked")
            path.symlink_to("/dev/full")

    def loop():
        for step in run.fleet.steps():
            with step:
                step.forward_backward()
            if run.fleet.progress.step == 3:
                break
        if saves:
            run.fleet.save_checkpoint()

    with pytest.raises(FleetError, match="No space left"), before_writing(fill), run_on(rank, recipe) as run:
        loop()


@pytest.mark.parametrize("saves", [False, True])
def test_a_failed_write_is_raised_and_does_not_cancel_the_last_save(fleets, tmp_path, saves):
    fleets(2, 1).run(leave_the_loop_during_a_failing_save, recipe_for(tmp_path, checkpoint_every=2), saves)
    assert saved_steps(tmp_path / "run/ada") == ([3] if saves else [])


def read_per_byte_held(rank, recipe):
    """Resume, and return the kernel's count of bytes read, divided by the size of this rank's state."""
    resume, counts, counters = Resume.run, [], psutil.Process().io_counters

    def counted(self):
        before = counters().read_chars
        progress = resume(self)
        counts.append(counters().read_chars - before)
        return progress

    with mock.patch.object(Resume, "run", counted), run_on(rank, recipe) as run:
        loop = run.fleet._loop
        held = [values for *_, values in owned_ranges(loop.state.shards)]
        loop.checkpointer.load(checkpoint.Checkpoint(checkpoint_path(run.fleet.directory, 2)))
        for old, (*_, new) in zip(held, owned_ranges(loop.state.shards), strict=True):
            assert old.data_ptr() == new.data_ptr(), "loading allocated the state a second time"
        held += [values for *_, values in loop.state.sync.state_tensors()]
        return counts[0] / sum(values.nbytes for values in held)


@pytest.mark.parametrize(("zero", "sections"), [("zero1-fp32", {}), ("zero3-fp32", STREAMING)])
def test_resume_reads_little_more_than_a_rank_holds(fleets, tmp_path, zero, sections):
    options = {"steps": 2, "sections": sections, "config": {"hidden_size": 256, "moe_intermediate_size": 256}}
    fleets(2, 1).run(train, recipe_for(tmp_path, zero=zero, **options))
    for sizes in ((2, 1), (1, 2)):
        for layout in ("zero1-fp32", "zero3-fp32"):
            recipe = recipe_for(tmp_path, zero=layout, sizes=sizes, **options)
            ratios = [*chain(*fleets(*sizes).run(read_per_byte_held, recipe))]
            print(f"{zero} to {layout} on {sizes}: {ratios}")
            assert all(1 <= ratio <= 1.2 for ratio in ratios)
