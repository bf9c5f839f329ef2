"""`Candidate`, `Job` and the JSON of a plan keep their released names beside the documented ones."""

import inspect
import pickle
from dataclasses import FrozenInstanceError, replace
from typing import Any

import pytest
from pydantic import ValidationError

from moe_fragment.planning import Job, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.search.render import row_json
from moe_fragment.planning.search.result import make_row
from tests.planning.simulator.test_simulator import JOB, candidate, fleet_of

OVERLAPS = [
    ("ahead", "overlap_forward_backward", True),
    ("defer", "delay_wgrad", 2),
    ("early", "overlap_grad_reduce", True),
]
WORKLOAD = {"model": "Qwen3-30B-A3B", "sequence_length": 128, "batch": 8}


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [*OVERLAPS, ("local_parallel", "expert_parallel", True), ("cover", "warmup_micro_batches", 3)],
)
def test_candidate_accepts_both_names(old: str, new: str, value: Any) -> None:
    plain = candidate()
    changed = candidate(**{new: value})
    assert changed != plain
    assert getattr(changed, old) == getattr(changed, new) == value
    assert candidate(**{old: value}) == changed
    for name in (old, new):
        assert replace(plain, **{name: value}) == changed
        assert replace(changed, **{name: getattr(Candidate, name)}) == plain
        assert name in inspect.signature(Candidate).parameters
        with pytest.raises(FrozenInstanceError):
            setattr(plain, name, value)


def test_candidate_loads_a_pickle_with_an_old_name() -> None:
    old = Candidate(strategy="allreduce", batches=(1,), pinned=(8,))
    del vars(old)["delay_wgrad"]
    vars(old)["defer"] = 2
    assert pickle.loads(pickle.dumps(old)).delay_wgrad == 2


def test_candidate_refuses_an_unknown_name() -> None:
    with pytest.raises(TypeError, match="behind"):
        candidate(behind=True)


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [*OVERLAPS, ("link_bytes", "traffic_budget", 1e6), ("link_share", "traffic_budget_fraction", 0.5)],
)
def test_job_accepts_both_names(old: str, new: str, value: Any) -> None:
    job = Job(**WORKLOAD, **{new: value})
    assert getattr(job, old) == getattr(job, new) == job.model_dump()[old] == value
    assert Job(**WORKLOAD, **{old: value}) == job
    for name in (old, new):
        assert Job(**WORKLOAD).model_copy(update={name: value}) == job
    with pytest.raises(ValidationError, match="also given under its old name"):
        Job(**WORKLOAD, **{old: value, new: value})


@pytest.mark.parametrize("name", ["rows", "dispatch_quantization"])
@pytest.mark.parametrize("value", ["half", "int8", "INT8"])
def test_job_accepts_both_names_of_a_quantization(name: str, value: str) -> None:
    for job in (Job(**WORKLOAD, **{name: value}), Job(**WORKLOAD).model_copy(update={name: value})):
        assert job.rows == job.model_dump()["rows"] == "half"
        assert job.dispatch_quantization == "int8"


def test_pipeline_keeps_its_strategy_and_json_keys() -> None:
    pipeline = candidate(
        strategy="pipeline", exchange="local", pinned=(0, 0), replicated=8, cover=2, local_parallel=True
    )
    fleet = fleet_of()
    written = row_json(make_row(JOB, fleet, pipeline, predict(JOB, fleet, pipeline)))
    assert pipeline.strategy == written["sync"]["strategy"] == "pipeline"
    assert written["inside"]["cover"] == 2
    assert written["inside"]["local_parallel"] is True
