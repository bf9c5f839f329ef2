"""The recipe that `init` writes finishes on a device with less memory than predicted, and trains the same model."""

import re

import pytest

from benchmarks.train.device_cost import save_model
from moe_fragment import RunLog
from moe_fragment.launch.startup_phases import PHASES
from moe_fragment.selftest.recipes import write_chats
from tests.fleet.commands import Command, no_leaked_processes, until
from tests.simulated_accelerator import environment

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

STEPS = 4
ENGINE = [
    "deepspeed.config.bf16.enabled=false",
    "deepspeed.config.zero_optimization.reduce_bucket_size=100000",
]
"""fp32, and a gradient buffer that does not outweigh the activations of so small a model."""
CHECKPOINTING = "model.activation_checkpointing=true"
"""As for a large model. `init` would turn it off, and every level that is tried takes a restart."""
RUN = [f"train.steps={STEPS}", "train.epochs=null", "train.warmup_steps=1", "train.learning_rate=1e-3"]
AMPLE_BYTES = 80e9


def run(home, *words, memory_bytes=AMPLE_BYTES):
    return Command(home, "python", "-m", "moe_fragment.cli", *words, **environment(memory_bytes))


def finish(*commands):
    for command in commands:
        assert command.wait(400) == 0, command.output
    return "".join(command.output for command in commands)


def initialize(home, *options, experts=16):
    """Write the recipe `tune`, and return the predicted bytes per rank of each cluster."""
    base = save_model(home / "base", layers=2, experts=experts)
    data = write_chats(home, 2000)
    finish(run(home, "init", "tune", "--model", base, "--data", data, *options, *ENGINE, CHECKPOINTING))
    dry_run = run(home, "launch", "tune", "--dry-run", "--json", *RUN)
    finish(dry_run)
    return {cluster["name"]: cluster["memory_bytes"] for cluster in dry_run.json["clusters"]}


def train_undisturbed(home):
    """Return the log of the run `reference`, and the bytes per rank that each of its clusters used."""
    finish(run(home, "launch", "tune", *RUN, "name=reference"))
    log = RunLog(home / "runs" / "reference")
    return log, log.steps.groupby("cluster", observed=True)["peak_memory_bytes"].max()


def assert_same_losses(actual, expected):
    for table in ("steps", "evaluations"):
        found, wanted = (getattr(log, table).sort_values(["step", "cluster"]) for log in (actual, expected))
        assert list(found["step"]) == list(wanted["step"])
        assert list(found["tokens"]) == list(wanted["tokens"])
        assert list(found["loss"]) == pytest.approx(list(wanted["loss"]), rel=0, abs=1e-5)


def bucket_options(home):
    bucket = home / "bucket"
    bucket.mkdir()
    return [*["--cluster", "1xH100"] * 2, "--bucket", bucket, f"fabric.object_store={bucket}/messages"]


def test_launch_finishes_with_the_losses_of_an_undisturbed_run(tmp_path):
    with no_leaked_processes(tmp_path):
        predicted = initialize(tmp_path, "--cluster", "2xH100", "--cluster", "1xH100")
        expected, used = train_undisturbed(tmp_path)
        memory_bytes = 0.6 * min(*predicted.values(), *used)  # too little for the first fallback too
        output = finish(run(tmp_path, "launch", "tune", *RUN, memory_bytes=memory_bytes))
        again = finish(run(tmp_path, "launch", "tune", *RUN, memory_bytes=memory_bytes))
    assert output.count("restarting all clusters") >= 2
    # The launcher prints the first cluster's reason, which lacks the phase if another cluster ran out of memory first.
    fallback = "; the next start uses train.gradient_accumulation"
    assert re.search(f"out of device memory( in the first step)?{re.escape(fallback)}", output)
    logs = "".join((tmp_path / "runs" / "tune" / name / "launcher.log").read_text() for name in predicted)
    assert f"out of device memory in the first step{fallback}" in logs
    assert "so it trains the same model with" in output
    assert "Traceback" not in output
    assert_same_losses(RunLog(tmp_path / "runs" / "tune"), expected)
    assert "starting clusters" not in again


@pytest.mark.extended
def test_weights_that_do_not_fit_are_sharded(tmp_path):
    layout = ["train.global_batch_size=2", "experts.expert_parallel=false", "model.lora.r=16"]
    with no_leaked_processes(tmp_path):
        predicted = initialize(tmp_path, "--cluster", "2xH100", *layout, experts=128)
        expected, used = train_undisturbed(tmp_path)
        memory_bytes = 0.85 * min(
            *predicted.values(), *used
        )  # the optimizer state comes after the first step
        output = finish(run(tmp_path, "launch", "tune", *RUN, memory_bytes=memory_bytes))
    assert "experts.expert_parallel=true; restarting all clusters" in output
    assert_same_losses(RunLog(tmp_path / "runs" / "tune"), expected)


def test_cluster_with_enough_memory_restarts_too_if_it_shares_only_a_bucket(tmp_path):
    with no_leaked_processes(tmp_path):
        predicted = initialize(tmp_path, *bucket_options(tmp_path))
        expected, used = train_undisturbed(tmp_path)
        large, small = predicted
        memory_bytes = 0.8 * min(predicted[small], used[small])
        commands = [
            run(tmp_path, "join", "tune", large, *RUN),
            run(tmp_path, "join", "tune", small, *RUN, memory_bytes=memory_bytes),
        ]
        finish(*commands)
    assert f"cluster {small}: out of device memory; the next start uses" in commands[0].output
    assert_same_losses(RunLog(tmp_path / "runs" / "tune"), expected)


def test_running_cluster_saves_before_it_restarts_for_a_late_one(tmp_path):
    endless = [
        *RUN,
        "train.steps=100000",
        "train.checkpoint_every=0",
        "sync.every=2",
        "placement.policy=replicated",
    ]
    endless += ["experts.exchange=local", "fabric.min_clusters_to_start=1", "fabric.start_timeout=1 s"]
    with no_leaked_processes(tmp_path):
        early, late = initialize(tmp_path, *bucket_options(tmp_path))
        directory = tmp_path / "runs" / "tune"
        running = run(tmp_path, "join", "tune", early, *endless)
        until(lambda: " of 100000, loss" in running.output, 120, lambda: running.output)
        memory_bytes = 0.7 * RunLog(directory).steps["peak_memory_bytes"].max()
        joining = run(tmp_path, "join", "tune", late, *endless, memory_bytes=memory_bytes)
        commands = (running, joining)
        until(
            lambda: all(PHASES[-1] in command.output.partition("so it trains")[2] for command in commands),
            300,
            lambda: running.output + joining.output,
        )
        for command in commands:
            command.process.terminate()
        finish(*commands)
    events = RunLog(directory).events
    stop = events.query("kind == 'stopped'").iloc[0]
    resumes = events[(events["kind"] == "resumed") & (events["time"] > stop["time"])]
    assert stop["cluster"] == early
    assert resumes["step"].min() == stop["step"] > 0
