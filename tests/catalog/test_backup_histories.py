"""Pinned experts on separate disks, without a bucket, survive random histories of failures through their backups.

* A resume, a rejoin and an export give each expert its latest stored step of the current history.
* Once a cluster has saved, its experts get initial weights only on request.
* Neither retention nor an arriving backup deletes the last copy of an expert's latest saved state.
* After all transfers, and at the end of a run, that state is on two disks.

`histories/backup_machine.py` draws the events, and the invariants of `test_histories.py` apply too. To replay a
failure, call `run_backup_history` with the seed that it names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from tests.catalog.histories import backup_faults
from tests.catalog.histories.backup_machine import run_backup_history

EVENTS = [
    *(f"{size} clusters" for size in range(2, 9)),
    *(f"keep {keep}" for keep in (1, 2, 3)),
    "interrupted save",
    "backup",
    "passed-on backup",
    "dropped backup",
    "failed step",
    "kill",
    "lost disk",
    "stop",
    "total outage",
    "finish",
    "start",
    "partial start",
    "interrupted start",
    "rejoin from peers",
    "rejoin by catching up",
    "requested rollback",
    "export",
]
OUTCOMES = [
    "declined backup",
    "restore from backup",
    "backup ahead of the trunk",
    "stale experts",
    "initial weights before a save",
    "refused reset",
    "requested reset",
    "refused export",
    "deletion",
    "two copies",
]
BATCH = 2_000


def run_histories(seeds: range) -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in seeds:
        run_backup_history(seed, counts)
    return counts


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(200), marks=pytest.mark.slow),
        *(
            pytest.param(range(first, first + BATCH), marks=pytest.mark.extended)
            for first in range(200, 10_000, BATCH)
        ),
    ],
    ids=str,
)
def test_histories_with_backups(seeds: range) -> None:
    counts = run_histories(seeds)
    assert [name for name in (*EVENTS, *OUTCOMES) if not counts[name]] == []
    # What is tolerated must stay rare, or it could hide a fault.
    assert counts["exempt: incomplete step gives way"] <= len(seeds) // 100
    assert counts["exempt: older experts on an abandoned branch"] <= len(seeds) // 100
    assert counts["fall after unnoticed destruction"] <= len(seeds) // 100


def test_unfinished_step_stays_abandoned_after_a_resume(monkeypatch: pytest.MonkeyPatch) -> None:
    run_backup_history(425, Counter())
    backup_faults.unfinished_step_is_chosen_again(monkeypatch)
    with pytest.raises(AssertionError, match=r"^mixed: the abandoned, incomplete step"):
        run_backup_history(425, Counter())


def test_later_step_of_another_branch_wins_if_a_backup_completes_it() -> None:
    counts: Counter[str] = Counter()
    run_backup_history(8334, counts)
    assert counts["later step of another branch wins"]


def test_experts_are_kept_for_the_step_before_an_unconfirmed_resume() -> None:
    run_backup_history(5369, Counter())


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(374, id="an abandoned backup replaces the last copy"),
        pytest.param(2923, id="an abandoned backup keeps the last copy from being passed on"),
        pytest.param(1024, id="an abandoned start has rebuilt an earlier step"),
    ],
)
def test_backup_is_passed_on_after_a_rollback(seed: int) -> None:
    run_backup_history(seed, Counter())


def test_loss_is_noticed_without_any_step_that_the_cluster_took_part_in() -> None:
    run_backup_history(3278, Counter())


@pytest.mark.parametrize(
    ("inject", "violation"),
    [
        (backup_faults.odd_cluster_has_no_holder, r"exposed: .* on one disk"),
        (backup_faults.backups_are_not_passed_on, r"exposed: .* on one disk"),
        (backup_faults.older_backup_outranks_a_newer_one, r"lost: a backup has deleted|exposed: "),
        (backup_faults.retention_deletes_the_backups_of_absent_clusters, r"lost: retention has deleted"),
        (backup_faults.restore_takes_the_backup_of_any_holder, r"stale: .* has a better copy"),
        (backup_faults.restore_takes_abandoned_backups, r"mixed: two histories"),
        (backup_faults.cluster_resets_lost_experts, r"reset: .* unasked"),
        (backup_faults.export_resets_lost_experts, r"reset: .* unasked|disagreement: export accepts lost"),
        (backup_faults.one_stored_step_proves_no_save, r"reset: .* unasked"),
    ],
)
def test_injected_fault_is_found(
    inject: Callable[[pytest.MonkeyPatch], None], violation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    inject(monkeypatch)
    with pytest.raises(AssertionError, match=f"^({violation})"):
        run_histories(range(200))
