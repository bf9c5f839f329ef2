"""Tests for `PlaceView`."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from moe_fragment.placement import place_experts
from moe_fragment.viz import PlaceView, ViewError
from tests.viz.recorded import Recorded


@pytest.mark.slow
def test_view_matches_the_proposal(tmp_path: Path) -> None:
    Recorded(tmp_path / "run", clusters=3, layers=2, experts=9).write(6).close()
    view = PlaceView(tmp_path / "run")
    now, proposed = view.proposal.now, view.proposal.proposed
    for panel, side in (("now", now), ("proposed", proposed)):
        np.testing.assert_allclose(view.panels[panel].values, side.visits_LCC.sum(axis=0))
    assert view.panels["now"].top == view.panels["proposed"].top
    kept, saved = (values for _, values, _ in view.panels["layers"].parts)
    assert kept.sum() + saved.sum() == pytest.approx(now.crossing)
    view.set(layer=1)
    np.testing.assert_allclose(view.panels["now"].values, now.visits_LCC[1])
    assert view.picture().startswith(b"\x89PNG")
    view.close()
    with pytest.raises(ViewError, match="the log of bob, cyd is missing"):
        PlaceView(tmp_path / "run" / "ada")


def test_replicated_experts_are_referred_to_the_command(tmp_path: Path) -> None:
    run = Recorded(tmp_path / "run", clusters=2, layers=1)
    run.write(1).close()
    replicated = place_experts(run.fleet, num_experts=run.experts, layers=1, policy="replicated")
    for path in run.home.glob("*/placement.json"):
        path.write_text(json.dumps(replicated.to_dict()))
    with pytest.raises(ViewError, match="use `moe-fragment place` with --copies"):
        PlaceView(run.home)
