"""Which interrupted topology changes are undone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.lineage import SavedStep, can_undo

OLD = SavedStep(5, ["a", "b"])
NEW = SavedStep(5, ["a", "b", "c"], lineage=["grow"], replaced_on=["a", "b"])
BOTH = replace(NEW, is_reversible=True)


@pytest.mark.parametrize(
    ("saved", "expected"),
    [
        pytest.param({"a": [BOTH], "b": [OLD], "c": []}, True, id="partly renamed"),
        pytest.param({"a": [BOTH], "b": [BOTH]}, True, id="the new cluster is absent"),
        pytest.param({"a": [OLD], "c": [NEW]}, True, id="partly undone"),
        pytest.param({"a": [BOTH], "b": [NEW], "c": [NEW]}, False, id="committed"),
        pytest.param({"a": [NEW], "c": [NEW]}, False, id="committed, with a cluster absent"),
        pytest.param({"a": [BOTH], "b": [], "c": [NEW]}, False, id="lost disk"),
        pytest.param({"a": [BOTH], "b": [SavedStep(5)], "c": [NEW]}, False, id="damaged manifest"),
        pytest.param({"a": [BOTH], "b": [BOTH], "c": [replace(NEW, step=6)]}, False, id="trained on"),
    ],
)
def test_a_change_is_undone_only_if_no_cluster_has_committed(
    saved: dict[str, list[SavedStep]], expected: bool
) -> None:
    assert can_undo(NEW, saved, "abc") is expected


def test_an_undecided_change_needs_the_absent_cluster() -> None:
    with pytest.raises(FleetError, match="cannot be finished or undone without cluster b"):
        can_undo(NEW, {"a": [BOTH], "c": []}, "abc")
