"""Default resources and retries of job submission, against fake Slurm commands."""

import pytest

from moe_fragment.launch.remote import sbatch
from moe_fragment.schema import ConfigError, FieldError
from moe_fragment.topology import Cluster

TIMEOUT = (
    "echo 'sbatch: error: Batch job submission failed: Socket timed out on send/recv operation' >&2; exit 1"
)
DOWN = "echo 'Unable to contact slurm controller (connect failure)' >&2; exit 1"
INVALID = "echo 'sbatch: error: invalid partition specified: gpus' >&2; exit 1"


@pytest.fixture
def fake(tmp_path, monkeypatch):
    """Return a function that defines a command by its successive replies, and returns the file that logs its calls."""
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(sbatch, "_FIRST_WAIT_S", 0.0)

    def define(name, *replies):
        calls = tmp_path / f"{name}.calls"
        cases = "".join(f"{number}) {reply};;\n" for number, reply in enumerate(replies, start=1))
        (tmp_path / name).write_text(
            f'#!/bin/sh\necho "$*" >> {calls}\ncase $(wc -l < {calls}) in\n{cases}esac\n'
        )
        (tmp_path / name).chmod(0o755)
        return calls

    define("squeue")
    return define


@pytest.mark.parametrize(
    ("accelerator", "options", "expected"),
    [
        ("a100", "--partition=gpu", "--gres=gpu:8 --cpus-per-task=32 --mem=256G"),
        ("cpu", "--mem-bind=local", "--cpus-per-task=8 --mem=32G"),
        ("a100", "--gres=gpu:a100:8 --mem=1T", "--cpus-per-task=32"),
        ("a100", "--gpus-per-node=8 --cpus-per-gpu=2 --mem-per-gpu=9G", ""),
        ("a100", "--exclusive", "--gres=gpu:8 --mem=0"),
    ],
)
def test_defaults_follow_the_ranks_per_node(accelerator, options, expected):
    start = {"slurm": {"nodes": 2, "options": options.split()}}
    cluster = Cluster.read({"name": "ada", "processes": 16, "accelerator": accelerator, "start": start})
    assert sbatch.default_resources(cluster) == expected.split()


def test_grace_period_must_leave_time_to_train():
    with pytest.raises(FieldError, match="grace_period: expected at most half of start.slurm.time"):
        Cluster.read(
            {"name": "ada", "processes": 1, "grace_period": "1 h", "start": {"slurm": {"time": "1 h"}}}
        )


def test_outage_is_retried_with_the_same_resources(fake, tmp_path):
    calls = fake("sbatch", TIMEOUT, DOWN, "echo '7;cluster'")
    assert sbatch.submit(tmp_path / "job.sh", ["--mem=4G"]) == "7"
    assert calls.read_text().count("--mem=4G") == 3


def test_job_accepted_despite_a_timeout_is_not_submitted_twice(fake, tmp_path):
    calls = fake("sbatch", TIMEOUT)
    fake("squeue", DOWN, f"echo 6 /other/job.sh; echo 7 {tmp_path}/job.sh")
    assert sbatch.submit(tmp_path / "job.sh", []) == "7"
    assert len(calls.read_text().splitlines()) == 1


def test_invalid_job_is_bad_input(fake, tmp_path):
    fake("sbatch", INVALID, INVALID)
    with pytest.raises(ConfigError, match="sbatch refuses the job: invalid partition specified: gpus"):
        sbatch.submit(tmp_path / "job.sh", ["--mem=4G"])
