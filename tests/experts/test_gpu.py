"""The parity check of `benchmarks.backends.gpu`, run on CPU threads."""

from __future__ import annotations

import pytest

from benchmarks.backends.gpu import ROUNDING, SIZES, measure_errors
from benchmarks.fleet import Rank, Wiring
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.threads import in_threads


@pytest.mark.parametrize("wrong", [False, True])
@pytest.mark.slow
def test_parity_check_detects_wrong_outputs(wrong: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if wrong:  # Zero the outputs of received tokens.
        monkeypatch.setattr(
            "moe_fragment.experts.dispatcher.ExpertPath.token_combine",
            lambda path, exchange, sums: exchange.token_combine(0 * sums),
        )
    wiring = Wiring(sizes=(1, 1))
    topology = wiring.topology()

    def act(fabric: Fabric) -> dict[str, tuple[float, float]]:
        rank = Rank(fabric.cluster, 0, wiring, topology, fabric, {})
        return measure_errors(rank, SIZES["cpu"].whole, "float32")

    for errors in in_threads(topology, act).values():
        assert all((error > 100 * ROUNDING) == wrong for error, _ in errors.values()), errors
        assert wrong or all(error < ROUNDING for error, _ in errors.values())
