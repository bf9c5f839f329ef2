"""Which step is restored, and from where."""

from dataclasses import replace

import pytest

from moe_fragment.catalog.identity import Identity, Start
from moe_fragment.catalog.ownership import ForeignRunError, check_newcomer
from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.restore import (
    Policy,
    RestoreError,
    next_identity,
    plan_rejoin,
    plan_restore,
    restorable_states,
)
from moe_fragment.catalog.run import list_run
from moe_fragment.catalog.states import is_newest_copy
from moe_fragment.run_directory import CheckpointError
from tests.catalog.builders import FIRST, both, catalog_of, fleet_of, piece, restarted
from tests.remote_storage.disks import save

THREE = ("ada", "bob", "cyd")
REPLICATED = {"parts": 3}
OUTAGE = [*both(20), piece("bob", 23), piece("ada", 332, ["bob"])]


def backup(step):
    return piece("bob", step, kind=Kind.BACKUP, host="ada")


def sources_of(plan, cluster):
    return [(source.piece.cluster, source.piece.step) for source in plan.assignments[cluster].sources]


@pytest.mark.parametrize(
    ("pieces", "step", "stale"),
    [
        pytest.param(both(2, 4), 4, {}, id="undisturbed"),
        pytest.param([*both(2), piece("ada", 4)], 2, {}, id="killed during a save"),
        pytest.param([*both(2), piece("ada", 4), piece("bob", 4, damage="bad")], 2, {}, id="damaged"),
        pytest.param([*both(2), piece("ada", 4), backup(4)], 4, {}, id="backed up"),
        pytest.param(OUTAGE, 332, {"bob": 23}, id="absent"),
        pytest.param([piece("ada", 9, ["bob"])], 9, {"bob": 0}, id="absent before its first save"),
        pytest.param([piece("ada", 2), piece("ada", 4), backup(2)], 4, {"bob": 2}, id="lost disk"),
        pytest.param([piece("ada", 2), backup(4)], 2, {"bob": 4}, id="the backup is ahead"),
        pytest.param([piece("ada", 4, **REPLICATED)], 4, {}, id="replicated"),
        pytest.param(
            [piece("ada", 3, **REPLICATED), piece("bob", 4, **REPLICATED)], 4, {}, id="stopped apart"
        ),
        pytest.param([piece("ada", 2), piece("bob", 4)], 4, {"ada": 2}, id="no common step"),
        pytest.param([*both(2), piece("ada", 5, is_saved_alone=True)], 5, {"bob": 2}, id="local steps"),
        pytest.param([*both(20), piece("ada", 332, ["bob"], is_masked=True)], 20, {}, id="masked"),
        pytest.param(
            [*both(20), piece("ada", 22, ["bob"], is_masked=True)], 22, {"bob": 20}, id="briefly masked"
        ),
        pytest.param(
            [
                *(piece("ada", step, is_pipeline=True) for step in (2, 4)),
                replace(backup(2), is_pipeline=True),
            ],
            2,
            {},
            id="pipeline",
        ),
    ],
)
def test_readers_and_a_resume_choose_the_same_step(pieces, step, stale):
    for fleet in (None, fleet_of()):
        state = plan_restore(catalog_of(*pieces), fleet).state
        assert (state.step, state.stale) == (step, stale)


def test_absent_cluster_gets_the_newest_trunk_and_its_own_latest_experts():
    plan = plan_restore(catalog_of(*OUTAGE), fleet_of())
    assert plan.assignments["ada"].is_direct
    assert sources_of(plan, "bob") == [("ada", 332), ("bob", 23)]


def test_clusters_prefer_the_next_donor_in_ring_order():
    for lost, donor in (("ada", "bob"), ("bob", "cyd"), ("cyd", "ada")):
        pieces = [piece(name, 9, clusters=THREE, parts=7) for name in THREE if name != lost]
        assert sources_of(plan_restore(catalog_of(*pieces), fleet_of(clusters=THREE)), lost) == [(donor, 9)]


def test_a_disk_that_is_out_of_sight_is_not_empty():
    pieces = [piece("ada", 2), piece("ada", 4), piece("bob", 2, kind=Kind.BUCKET)]
    state = plan_restore(catalog_of(*pieces, known=["ada"]), fleet_of("ada")).state
    assert (state.step, state.unconfirmed) == (4, ["bob"])


def test_rejoining_cluster_gets_a_backup_that_is_newer_than_its_upload():
    uploaded = piece("bob", 10, kind=Kind.BUCKET)
    catalog = catalog_of(uploaded, backup(20), piece("ada", 25))
    assert not is_newest_copy(catalog, uploaded, uploaded.parts, FIRST, 25)
    assert sources_of(plan_rejoin(catalog, fleet_of("bob"), FIRST, 25), "bob") == [("ada", 25), ("bob", 20)]


def test_damaged_run_does_not_start_over():
    with pytest.raises(
        RestoreError, match=r"^cluster ada: bad; cluster bob: bad; the run has no other checkpoint"
    ):
        plan_restore(catalog_of(*both(4, damage="bad")), fleet_of())


def test_staleness_limit_rolls_back_only_if_the_cluster_returns():
    policy = Policy(settings="limited", max_staleness=100)
    assert plan_restore(catalog_of(*OUTAGE), fleet_of(), policy).state.step == 20
    assert plan_restore(catalog_of(*OUTAGE), fleet_of("ada"), policy).state.step == 332


def test_requested_rollback_happens_once_and_can_be_undone():
    policy = Policy(step=20, settings="rollback")
    catalog = catalog_of(*OUTAGE)
    identity = next_identity(catalog, fleet_of(), policy, plan_restore(catalog, fleet_of(), policy), "second")
    assert plan_restore(catalog_of(*OUTAGE, ada={"identity": identity})).state.step == 20

    catalog = catalog_of(*OUTAGE, piece("ada", 30, ["bob"], identity=identity))
    assert sources_of(plan_restore(catalog, fleet_of(), policy), "bob") == [("ada", 30), ("bob", 20)]
    assert [state.step for state in restorable_states(catalog)] == [20, 23, 30, 332]
    assert plan_restore(catalog, fleet_of(), Policy(step=332, settings="undo")).state.stale == {"bob": 23}
    with pytest.raises(CheckpointError, match="choose one of the restorable steps: 20, 23, 30, 332"):
        plan_restore(catalog, policy=Policy(step=7))


@pytest.mark.parametrize(
    ("old", "new", "is_changed"),
    [
        pytest.param(["ada", "bob"], ["ada"], False, id="partly rewritten"),
        pytest.param(["ada", "bob"], ["ada", "bob"], False, id="the new cluster has not finished"),
        pytest.param(["ada", "bob"], THREE, True, id="rewritten"),
        pytest.param(["ada"], THREE, True, id="partly committed"),
        pytest.param(["ada"], ["ada", "cyd"], True, id="lost disk"),
    ],
)
def test_interrupted_topology_change_counts_once_all_have_rewritten(old, new, is_changed):
    changed = {"clusters": THREE, "layout": "three", "topology_changes": 1, "identity": restarted(FIRST, 5)}
    pieces = [piece(name, 5, parts=7) for name in old] + [piece(name, 5, parts=7, **changed) for name in new]
    assert (plan_restore(catalog_of(*pieces)).state.trunk.clusters == THREE) is is_changed


@pytest.mark.parametrize("other", [Identity(), replace(FIRST, run="other")])
@pytest.mark.parametrize("own", [Identity(), FIRST])
def test_bucket_of_another_run_is_refused(own, other):
    catalog = catalog_of(*both(2, identity=own), *both(4, kind=Kind.BUCKET, identity=other))
    with pytest.raises(ForeignRunError, match=r"belong to different runs.*set another train.remote_storage"):
        plan_restore(catalog, fleet_of())


def test_run_without_an_id_gets_one_once():
    pieces = [*both(2, identity=Identity()), *both(2, kind=Kind.BUCKET, identity=Identity())]
    catalog = catalog_of(*pieces)
    for start in ("one", "two"):
        identity = next_identity(catalog, fleet_of(), Policy(), plan_restore(catalog, fleet_of()), start)
        assert identity.run == "one"
        catalog = catalog_of(*pieces, ada={"identity": identity})


def test_other_base_model_is_refused():
    catalog = catalog_of(*both(2, kind=Kind.BUCKET, identity=replace(FIRST, base="files:1")))
    with pytest.raises(ForeignRunError, match="a base model with different weights"):
        plan_restore(catalog, fleet_of(base="files:2"))


@pytest.mark.parametrize("other", [Identity(), replace(FIRST, run="other")])
def test_cluster_of_another_run_cannot_join_before_the_first_save(other):
    with pytest.raises(ForeignRunError, match="belong to another run"):
        check_newcomer(catalog_of(piece("bob", 2, identity=other)), FIRST, "")


def test_rebuilt_checkpoint_supplies_a_start_that_did_not_see_it():
    rebuilt = piece("bob", 5, ["bob"], identity=restarted(FIRST, 5))
    sibling = replace(FIRST, history=(*FIRST.history, Start("sibling", 5)), number=2)
    catalog = catalog_of(rebuilt, piece("ada", 8, ["bob"], identity=sibling))
    assert sources_of(plan_restore(catalog, fleet_of()), "bob") == [("ada", 8), ("bob", 5)]


def test_step_that_was_passed_over_does_not_return_when_a_disk_is_out_of_sight():
    pieces = [piece("ada", 13), piece("ada", 12, ["bob"], identity=restarted(FIRST, 10))]
    assert plan_restore(catalog_of(*pieces, known=["ada"]), fleet_of("ada")).state.step == 12


def test_unfinished_step_does_not_return_once_retention_has_deleted_the_step_before():
    resumed = restarted(FIRST, 2)
    catalog = catalog_of(piece("ada", 9), backup(2), *both(4, identity=resumed))
    state = plan_restore(catalog).state
    assert (state.step, state.stale) == (4, {})
    assert plan_restore(catalog, policy=Policy(step=9)).state.stale == {"bob": 2}


def test_initial_experts_move_to_another_cluster_only_if_their_owner_has_returned():
    catalog = catalog_of(piece("ada", 9, ["bob"]))
    swapped = fleet_of(needs={"ada": 2, "bob": 1}, layout="swapped")
    assert plan_restore(catalog, swapped).assignments["ada"].initial == 2
    with pytest.raises(RestoreError, match="cluster bob has no checkpoint"):
        plan_restore(catalog, fleet_of(needs={"ada": 3}, layout="failed over"))


def test_old_upload_of_a_participant_that_is_out_of_sight_forces_no_rollback():
    limited = replace(FIRST, max_staleness=0)
    pieces = [*both(2, kind=Kind.BUCKET, identity=limited), piece("ada", 4, identity=limited)]
    assert plan_restore(catalog_of(*pieces, known=["ada"])).state.step == 4


def test_asynchronous_run_without_an_id_resumes_from_its_newest_step(tmp_path):
    for name, last in (("ada", 5000), ("bob", 4700)):
        for step in (100, last):
            save(tmp_path / name, step, ("ada", "bob"), identity={}, sync={"pushed": {}, "ended": False})
    state = plan_restore(list_run(tmp_path.iterdir())).state
    assert (state.step, state.stale) == (5000, {"bob": 4700})
