"""`rollback` returns only to a step whose weights have not seen the batches that it skips."""

import pytest

from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.restore import Policy, plan_restore
from moe_fragment.catalog.warnings import stale_warnings
from moe_fragment.launch import rollback
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.schema import ConfigError
from tests.catalog.builders import PARTS, both, catalog_of, piece
from tests.train.runs import load, recipe_for

AFTER_LOST_DISK = [piece("ada", 20), *both(60, 80), piece("bob", 80, kind=Kind.BACKUP, host="ada")]


@pytest.fixture
def overrides(tmp_path, monkeypatch):
    def choose(pieces, step=None, skip=None):
        monkeypatch.setattr(rollback, "survey_sites", lambda _: ([*catalog_of(*pieces).listings], {}))
        return rollback.rollback_overrides(load(recipe_for(tmp_path)), step, skip)

    return choose


def test_default_is_the_newest_healthy_step_before_the_batches(overrides):
    pieces = [*both(20, 40), *both(60, divergence="the loss has tripled"), *both(80)]
    assert overrides(pieces, skip=(80, 90)) == ["train.resume_step=40", "train.skip_batches=[80, 90]"]
    assert overrides(pieces, step=20) == ["train.resume_step=20"]
    with pytest.raises(ConfigError, match="expected a step before the skipped batch 40"):
        overrides(pieces, step=40, skip=(40, 50))
    with pytest.raises(ConfigError, match="restorable steps: 20, 40, 60, 80"):
        overrides(pieces, step=30)


def test_experts_of_a_later_step_are_never_used_without_a_word(overrides):
    with pytest.raises(ConfigError, match="no healthy checkpoint before step 50; the oldest is of step 60"):
        overrides(AFTER_LOST_DISK, skip=(50, 55))
    with pytest.raises(ConfigError, match="cluster bob has lost it"):
        overrides(AFTER_LOST_DISK, step=20)
    (warning,) = stale_warnings(plan_restore(catalog_of(*AFTER_LOST_DISK), policy=Policy(step=20)).state)
    assert "from a backup of step 80, 60 steps newer" in warning


@pytest.mark.parametrize("is_pinned", [True, False])
def test_going_on_without_a_site_is_advised_only_if_the_others_hold_its_experts(
    tmp_path, monkeypatch, is_pinned
):
    parts = PARTS["ada"] if is_pinned else PARTS["ada"] | PARTS["bob"]
    pieces = [piece("ada", 40, parts=parts), piece("bob", 40, kind=Kind.BACKUP, host="ada")]
    unreachable = {"bob": LaunchError("cluster bob cannot be started")}
    monkeypatch.setattr(rollback, "survey_sites", lambda _: ([catalog_of(*pieces).listings[0]], unreachable))
    with pytest.raises(LaunchError, match="Nothing has changed") as refusal:
        rollback.rollback_overrides(load(recipe_for(tmp_path)), 20, None)
    assert ("fabric.min_clusters_to_start=1" in str(refusal.value)) != is_pinned
