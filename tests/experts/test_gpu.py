"""What `benchmarks.backends.gpu` compares, with clusters that are threads on the CPU."""

from __future__ import annotations

import pytest

from benchmarks.backends.gpu import ROUNDING, SIZES, whole_and_fragments
from benchmarks.fleet import Rank, Wiring
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.threads import in_threads


@pytest.mark.parametrize("wrong", [False, True])
def test_fragments_are_told_from_something_else(wrong: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if wrong:  # rows that arrive are not computed
        monkeypatch.setattr(
            "moe_fragment.experts.dispatcher.ExpertPath.token_combine",
            lambda path, exchange, sums: exchange.token_combine(0 * sums),
        )
    wiring = Wiring(sizes=(1, 1))
    topology = wiring.topology()

    def act(fabric: Fabric) -> dict[str, tuple[float, float]]:
        rank = Rank(fabric.cluster, 0, wiring, topology, fabric, {})
        return whole_and_fragments(rank, SIZES["cpu"].whole, "float32")

    for found in in_threads(topology, act).values():
        assert all((apart > 100 * ROUNDING) == wrong for apart, _ in found.values()), found
        assert wrong or all(apart < ROUNDING for apart, _ in found.values())
