"""A run starts over only if the clusters' records prove that no checkpoint was committed."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.catalog.first_saves import FirstSaves, read_first_saves, record_save, write_first_saves
from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.restore import RestoreError, plan_restore
from tests.catalog.builders import both, catalog_of, piece

SAVED, UNSAVED = FirstSaves("start", [3]), FirstSaves("start", [])


def starts_over(pieces, ada=SAVED, bob=UNSAVED) -> bool:
    catalog = catalog_of(*pieces, known=["ada", "bob"], ada={"first_saves": ada}, bob={"first_saves": bob})
    try:
        return plan_restore(catalog).state is None
    except RestoreError:
        return False


@pytest.mark.parametrize(
    ("ada", "bob", "expected"),
    [
        pytest.param(SAVED, UNSAVED, True, id="bob died while saving"),
        pytest.param(SAVED, None, False, id="bob lost his disk"),
        pytest.param(SAVED, SAVED, False, id="bob lost his checkpoints"),
        pytest.param(SAVED, FirstSaves("other", []), False, id="bob lost his disk and started alone"),
        pytest.param(None, UNSAVED, False, id="bob's directory is an old copy"),
    ],
)
def test_records_decide(ada: FirstSaves | None, bob: FirstSaves | None, expected: bool) -> None:
    assert starts_over([piece("ada", 3)], ada, bob) is expected


@pytest.mark.parametrize(
    "pieces",
    [
        pytest.param(both(3), id="saved but not recorded"),
        pytest.param([piece("ada", 3), piece("ada", 6, ["bob"])], id="ada trained on"),
        pytest.param([piece("ada", 3, damage="bad")], id="damaged"),
        pytest.param([piece("ada", 3, clusters=("ada", "bob", "cyd"))], id="cyd is not connected"),
    ],
)
def test_checkpoints_that_may_be_committed_are_kept(pieces) -> None:
    assert not starts_over(pieces)


def test_run_starts_over_if_a_replaced_cluster_never_uploaded() -> None:
    assert starts_over([piece("ada", 3), piece("ada", 3, kind=Kind.BUCKET)], bob=None)


def test_a_record_that_cannot_be_updated_is_deleted(tmp_path: Path) -> None:
    write_first_saves(tmp_path, UNSAVED)
    record_save(tmp_path, 3)
    assert read_first_saves(tmp_path) == SAVED
    (tmp_path / ".first_saves.json.partial").mkdir()
    record_save(tmp_path, 6)
    assert read_first_saves(tmp_path) is None


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"start": "start"}'])
def test_a_damaged_record_proves_nothing(tmp_path: Path, content: bytes) -> None:
    (tmp_path / ".first_saves.json").write_bytes(content)
    assert read_first_saves(tmp_path) is None
