"""Seeded histories of 2 to 8 clusters under faults have one result, which contains each example once per epoch."""

from __future__ import annotations

import ast
import math
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from moe_fragment.catalog import finish, states
from moe_fragment.coordination.election_log import Leadership
from moe_fragment.coordination.object_store.outage_clock import OutageClock
from moe_fragment.coordination.quorum_chain import QuorumChain
from moe_fragment.coordination.session import Session
from moe_fragment.data.sample_pool import SamplePool
from tests.simulation import audit
from tests.simulation.audit import SplitHistory, Violation, WrongExamples
from tests.simulation.cluster import Attempt
from tests.simulation.examples import Source
from tests.simulation.history import History

HISTORIES = 500
KINDS = (
    *(f"{count} clusters" for count in range(2, 9)),
    "object store",
    "TCP coordinator",
    "absence",
    "freeze",
    "stale machine",
    "stranded survivor",
    "partition",
    "partition from the coordinator",
    "coordinator restart",
    "coordinator on the other side",
    "outage",
    "denied reads",
    "denied writes",
    "delayed writes",
    "stale listings",
    "rollback",
    "changed rank counts",
)


def check_histories(seeds: range) -> None:
    counts: Counter[str] = Counter()
    for seed in seeds:
        history = History(seed)
        try:
            history.run()
        except Exception as error:
            error.add_note(f"replay it with `python -m tests.simulation.history {seed}`")
            raise
        counts += history.counts
    assert [kind for kind in KINDS if counts[kind] < 10] == []


def test_every_history_has_one_result_with_each_example_once() -> None:
    check_histories(range(HISTORIES))


def test_a_late_upload_of_a_later_step_does_not_replace_the_result() -> None:
    """A cluster trains on alone and freezes. The others restart from the step before, which finishes the run."""
    History(17310).run()


@pytest.mark.extended
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("first_seed", range(0, 20_000, 2_000))
def test_twenty_thousand_histories(first_seed: int) -> None:
    check_histories(range(first_seed, first_seed + 2_000))


def first_violation(seeds: int) -> Violation | None:
    for seed in range(seeds):
        try:
            History(seed).run()
        except Violation as violation:
            return violation
    return None


def let_reads_end_an_outage(patch: pytest.MonkeyPatch) -> None:
    """Any request that succeeds ends an outage, and a leader decides without writing to the store."""
    record_end = OutageClock.record_end

    def end_all(clock: OutageClock, _: object) -> None:
        for request in [*clock._failing_since_s]:
            record_end(clock, request)

    patch.setattr(OutageClock, "record_end", end_all)
    patch.setattr(Leadership, "renewal_wait_s", lambda *_: 1e9)
    patch.setattr(Leadership, "is_stalled", False)
    patch.setattr(Leadership, "granting_until_s", math.inf)
    patch.setattr(QuorumChain, "try_activate", lambda _: True)


def forget_the_examples_of_a_lost_cluster(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SamplePool, "put", lambda *_: None)


def divide_the_data_by_the_current_rank_counts(patch: pytest.MonkeyPatch) -> None:
    """The positions in a checkpoint are applied to the partitions of the current shares."""
    patch.setattr(Source, "use_split", lambda *_: None)


def commit_without_a_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "may_commit", True)


def trust_any_side_after_a_coordinator_restart(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QuorumChain, "is_proven", True)


def finish_without_a_last_vote(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Attempt, "confirm_last_step", lambda _: iter(()))


def ignore_that_the_run_has_finished(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(states, "find_final_checkpoint", lambda _: None)
    patch.setattr(finish, "find_unseen_finish", lambda *_: None)


@pytest.mark.parametrize(
    ("put_back", "kind"),
    [
        (let_reads_end_an_outage, SplitHistory),
        (forget_the_examples_of_a_lost_cluster, WrongExamples),
        (divide_the_data_by_the_current_rank_counts, WrongExamples),
        pytest.param(commit_without_a_lease, SplitHistory, marks=pytest.mark.slow),
        pytest.param(trust_any_side_after_a_coordinator_restart, SplitHistory, marks=pytest.mark.slow),
        pytest.param(finish_without_a_last_vote, SplitHistory, marks=pytest.mark.slow),
        pytest.param(ignore_that_the_run_has_finished, SplitHistory, marks=pytest.mark.slow),
    ],
)
def test_simulation_finds_a_fault_that_is_put_back(
    put_back: Callable[[pytest.MonkeyPatch], None], kind: type[Violation], monkeypatch: pytest.MonkeyPatch
) -> None:
    put_back(monkeypatch)
    assert isinstance(first_violation(HISTORIES), kind)


def test_audit_shares_no_code_with_the_product() -> None:
    nodes = ast.walk(ast.parse(Path(audit.__file__).read_text()))
    imports = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    modules = {getattr(node, "module", None) or node.names[0].name for node in imports}
    assert {module.partition(".")[0] for module in modules} <= sys.stdlib_module_names


@pytest.mark.slow
def test_a_seed_gives_the_same_history_in_every_process_without_torch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = (
        "import sys; from tests.simulation.history import History\n"
        "for seed in range(30): History(seed, print).run()\n"
        "assert 'torch' not in sys.modules"
    )
    outputs = []
    for hash_seed in ("1", "2"):
        monkeypatch.setenv("PYTHONHASHSEED", hash_seed)
        root = Path(__file__).parents[2]
        outputs.append(subprocess.check_output([sys.executable, "-c", script], cwd=root, text=True))
    assert outputs[0] == outputs[1]
    assert "rollback" in outputs[0]
