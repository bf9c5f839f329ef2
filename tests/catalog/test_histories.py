"""Random histories of failures never lose a saved step, and never mix runs, histories or base models.

`histories/machine.py` draws the events, `fleet.py` carries them out with the product's decisions, and `invariants.py`
and `best.py` compare the results with `model.py`. To replay a failure, call `run_history` with the seed that it names.
Cross-cluster pipelines and asynchronous strategies are not simulated.
"""

from collections import Counter

import pytest

from tests.catalog.histories import faults
from tests.catalog.histories.machine import run_history

RECIPES = [
    *(f"{size} clusters" for size in range(2, 7)),
    *(f"keep {keep}" for keep in (1, 2, 3)),
    "pinned",
    "paired",
    "replicated",
    "frozen",
]
EVENTS = [
    "save",
    "interrupted save",
    "upload",
    "partial upload",
    "backup",
    "handover",
    "kill",
    "total outage",
    "lost disk",
    "damaged object",
    "unreachable store",
    "store returns",
    "start",
    "partial start",
    "offline start",
    "interrupted start",
    "rejoin from peers",
    "rejoin by catching up",
    "failover from backup",
    "failover from bucket",
    "joining",
    "retiring",
]
OUTCOMES = [
    *(f"restore from {kind}" for kind in ("disk", "bucket", "backup", "handover")),
    *(f"{cause} rollback" for cause in ("requested", "masking", "staleness")),
    *(f"refused foreign {kind}" for kind in ("bucket", "disk", "newcomer")),
    "refused second fleet",
    "refused other base model",
    "refused start",
    "refused retirement",
    "refused export",
    "stale experts",
    "initial experts",
    "incomplete step",
    "backup ahead of the trunk",
    "new plan after damage",
    "set aside",
    "deletion",
    "fall after destruction",
    "fall after a rollback",
]
BEST_OUTCOMES = [
    "old best step in all storage",
    "old best step in the bucket",
    "best step after a total preemption",
    "best step before a rollback",
    "best step on an abandoned branch",
]
BATCH = 1000


def run_histories(seeds, evaluates=False):
    counts = Counter()
    for seed in seeds:
        run_history(seed, counts, evaluates=evaluates)
    return counts


def check_histories(seeds):
    counts = run_histories(seeds)
    assert [name for name in (*RECIPES, *EVENTS, *OUTCOMES) if not counts[name]] == []
    # The tolerated falls must stay rare, or they could hide a fault.
    assert counts["exempt: incomplete step gives way"] <= len(seeds) // 100
    assert counts["fall after unnoticed destruction"] <= len(seeds) // 50


def test_500_histories():
    check_histories(range(500))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(4829, id="a save is interrupted after a catch-up"),
        pytest.param(6318, id="a backup has the last copy of an expert that has moved"),
        pytest.param(7160, id="experts move to a cluster that is absent"),
        pytest.param(7259, id="two saves are interrupted between outer steps"),
    ],
)
def test_rare_history(seed):
    run_histories([seed])


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1315, id="a member was rebuilt with older experts"),
        pytest.param(2407, id="an absent cluster's replica stands in for a lost one"),
        pytest.param(3042, id="the bucket holds a new best step from which the run would not resume"),
        pytest.param(3528, id="only one replica has uploaded the new best step"),
    ],
)
def test_rare_history_of_the_best_step(seed):
    run_histories([seed], evaluates=True)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(200), marks=pytest.mark.slow),
        pytest.param(range(200, 3000), marks=pytest.mark.extended),
    ],
    ids=str,
)
@pytest.mark.timeout(1200)
def test_best_step_survives_retention_preemptions_and_rollbacks(seeds):
    counts = run_histories(seeds, evaluates=True)
    assert [name for name in BEST_OUTCOMES if not counts[name]] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inject", "violation"),
    [
        (faults.retention_ignores_the_best_step, r"lost: .* best step"),
        pytest.param(
            faults.older_best_step_is_deleted_at_once, r"lost: .* best step", marks=pytest.mark.extended
        ),
        (faults.uploads_skip_the_best_step, r"lost: the bucket .* best step"),
        (faults.best_step_ignores_rollbacks, r"mixed: the best step is on an abandoned branch"),
    ],
)
def test_injected_loss_of_the_best_step_is_found(inject, violation, monkeypatch):
    inject(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        run_histories(range(500), evaluates=True)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first_seed", range(0, 20_000, BATCH))
def test_20000_histories(first_seed):
    check_histories(range(first_seed, first_seed + BATCH))


@pytest.mark.parametrize(
    ("inject", "violation"),
    [
        (faults.resume_needs_a_step_of_all_clusters, r"lost: step \d+ is chosen|disagreement: .* a resume"),
        (faults.export_needs_a_step_of_all_clusters, r"disagreement: status names \d+, and export"),
        (faults.bucket_has_no_owner, r"mixed: foreign bucket is accepted"),
        (faults.live_fleet_is_taken_for_dead, r"mixed: second fleet is accepted"),
        (faults.base_model_is_checked_only_on_disks, r"mixed: other base model is accepted"),
        (faults.failover_ignores_the_bucket, r"stuck: a failover waits"),
    ],
)
def test_injected_fault_is_found(inject, violation, monkeypatch):
    inject(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        run_histories(range(500))
