"""Tests `benchmarks.train.step_cost` and the worker processes on which it runs."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from benchmarks.fleet import ROOT
from benchmarks.train.step_cost import separate
from benchmarks.workers import WorkerError, Workers


def test_two_lengths_of_a_step_separate_its_costs():
    assert separate([100 + 2 * 7, 100 + 6 * 7], [2, 6]) == (7, 100)


def _fail_on_second_rank(rank):
    if rank == 1:
        raise ValueError("no such expert")
    os.read(os.pipe()[0], 1)  # waits for its peer forever


@pytest.mark.slow
def test_a_ranks_error_is_reported_while_another_rank_still_waits():
    with closing(Workers(2)) as workers:
        workers.create(int)
        with pytest.raises(WorkerError, match=r"(?s)rank 1: .*no such expert"):
            workers.run(_fail_on_second_rank)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_command_finds_the_bytes_of_pefts_accumulation_and_optimizer():
    command = [sys.executable, "-m", "benchmarks.train.step_cost", "--row", "qwen-1x1-eager", "--json"]
    command += ["--turns", "1"]
    results = json.loads(subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)
    assert [(row["row"], row["layers"]) for row in results["time"]] == [
        ("qwen-1x1-eager", 48),
        ("qwen-peft", 48),
    ]
    ours, peft = results["bytes"]
    assert ours["parameters_per_rank"] == peft["parameters_per_rank"]
    assert ours["step_bytes"] > 28  # AdamW reads four values in fp32, and writes three.
    accumulation = "autograd: add_ in torch::autograd::AccumulateGrad"
    assert peft["micro_batch_sources"][accumulation] == 4 + 4 + 4
    assert peft["step_sources"]["benchmarks.train.peer_optimizer: PeerOptimizer._adamw_step"] == 8 + 28
