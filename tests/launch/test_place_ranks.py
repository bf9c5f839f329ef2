"""Device assignment for the clusters of a local fleet."""

from __future__ import annotations

import pytest

from moe_fragment.launch import place_ranks
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Topology


def fleet(*accelerators: str) -> Topology:
    """Build a topology with clusters of 2, 1 and 1 processes on these accelerators."""
    names = ("alpha", "beta", "gamma")
    return Topology.from_dict(
        {
            "clusters": [
                {"name": name, "processes": processes, "accelerator": accelerator}
                for name, processes, accelerator in zip(names, (2, 1, 1), accelerators, strict=True)
            ],
            "links": [
                {"between": list(pair), "bandwidth": "1 Gbit/s", "rtt": "10 ms"}
                for pair in (names[:2], names[1:], names[::2])
            ],
        }
    )


def test_cpu_clusters_need_no_gpus() -> None:
    expected = {"alpha": [0, 1], "beta": [0], "gamma": [0]}
    assert place_ranks(fleet("cpu", "cpu", "cpu"), 0) == expected
    assert place_ranks(fleet("cpu", "cpu", "cpu"), 8) == expected


def test_no_two_clusters_share_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert place_ranks(fleet("h100", "cpu", "a100"), 4) == {"alpha": [0, 1], "beta": [0], "gamma": [2]}
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,7")
    assert place_ranks(fleet("h100", "cpu", "a100"), 3) == {"alpha": ["4", "5"], "beta": [0], "gamma": ["7"]}


def test_too_few_gpus_are_refused_with_both_numbers() -> None:
    with pytest.raises(ConfigError, match="4 ranks need a GPU each, this machine has 2"):
        place_ranks(fleet("h100", "h100", "h100"), 2)
