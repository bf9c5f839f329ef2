"""Experts of which no copy is left count as lost, unless their cluster has never saved them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from moe_fragment.catalog.first_saves import FirstSaves
from moe_fragment.catalog.lost_experts import lost_clusters
from moe_fragment.catalog.pieces import Kind, Piece
from moe_fragment.catalog.restore import plan_restore
from tests.catalog.builders import FIRST, TWO, catalog_of, piece, restarted

UNSAVED = FirstSaves(FIRST.start.id, [])
ONE_SAVE = [piece("ada", 3), piece("ada", 6, ["bob"], first_saved_steps=(("bob", (3,)),))]


def find_lost(pieces: list[Piece], record: FirstSaves | None = None) -> list[str]:
    catalog = catalog_of(*pieces, known=TWO, bob={"first_saves": record})
    state = plan_restore(catalog).state
    assert state.stale == {"bob": 0}
    return lost_clusters(catalog, state)


@pytest.mark.parametrize(
    ("pieces", "record", "lost"),
    [
        pytest.param([piece("ada", 6, ["bob"])], None, [], id="absent from every save"),
        pytest.param([piece("ada", 3), piece("ada", 6, ["bob"])], None, [], id="only admitted at a save"),
        pytest.param(ONE_SAVE, UNSAVED, [], id="died during its first save"),
        pytest.param(ONE_SAVE, None, ["bob"], id="lost its disk"),
        pytest.param(ONE_SAVE, FirstSaves(FIRST.start.id, [3]), ["bob"], id="lost its checkpoints"),
        pytest.param(ONE_SAVE, FirstSaves("other", []), ["bob"], id="lost its disk and started alone"),
        pytest.param(
            [*ONE_SAVE, replace(ONE_SAVE[1], kind=Kind.BUCKET, host="")], None, [], id="never uploaded"
        ),
        pytest.param([piece("ada", 2), *ONE_SAVE], UNSAVED, ["bob"], id="its directory is an old copy"),
    ],
)
def test_experts_without_a_copy(pieces: list[Piece], record: FirstSaves | None, lost: list[str]) -> None:
    assert find_lost(pieces, record) == lost


def test_rollback_to_the_oldest_checkpoint_does_not_hide_a_loss() -> None:
    rolled_back = restarted(FIRST, 19_800, rollbacks=1, rollback_step=19_800)
    pieces = [piece("ada", step) for step in (19_800, 19_900, 20_000)]
    newest = piece("ada", 19_900, ["bob"], identity=rolled_back, first_saved_steps=(("bob", (100, 200)),))
    assert find_lost([*pieces, newest]) == ["bob"]
