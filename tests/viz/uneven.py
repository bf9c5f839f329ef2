"""A synthetic run of three heterogeneous clusters, small enough to verify its totals mentally.

Step 4 is written below. Step 5 has twice as much of everything, the fleet discarded step 6, and step 7 has six times as
much but was not recorded by bob. So the mean over all steps is 3 times step 4 for ada and cyd, and once for bob.
"""

from __future__ import annotations

import json
from pathlib import Path

import yaml

from moe_fragment.observe import RunWriter
from moe_fragment.placement import Placement
from moe_fragment.topology import Topology

NAMES = ("ada", "bob", "cyd")
HELD = {1: ((0, 1, 3), (2,), (3,)), 3: ((3,), (0,), (1, 2))}
"""Experts of each cluster, by number of the layer in the model: expert 3 of layer 1 has two copies."""
TOKENS = (10, 20, 30)
LOAD = (
    ((4, 3, 1, 2), (1, 1, 1, 7)),
    ((1, 2, 15, 2), (6, 2, 1, 1)),
    ((4, 1, 2, 23), (1, 4, 13, 2)),
)
"""[cluster][layer][expert] (token, expert) pairs: one a token, of which layer 3 drops some."""
TRAFFIC = (
    ((9, 1, 0), (7, 1, 2)),
    ((3, 15, 2), (1, 6, 3)),
    ((5, 2, 23), (2, 1, 17)),
)
"""[cluster][layer][to cluster] the pairs of `LOAD` by computing cluster; bob uses cyd's replica."""
SENT_KB = ((0, 400, 200), (1200, 0, 250), (1600, 600, 0))
"""[cluster][to cluster]"""
CAPACITY = {
    ("ada", "bob"): "1 MB/s",
    ("ada", "cyd"): "2 MB/s",
    ("bob", "ada"): "4 MB/s",
    ("bob", "cyd"): "5 MB/s",
    ("cyd", "ada"): "8 MB/s",
    ("cyd", "bob"): "10 MB/s",
}
TIMES = {4: 1, 5: 2, 7: 6}
"""The factor by which each step scales the counts above."""
STEP_S = {4: (0.5, 1.0, 0.7), 5: (2.0, 1.5, 1.0), 7: (2.5, None, 3.0)}
"""Seconds of each step on each cluster; None where it did not record the step."""


def record_uneven(home: Path) -> Path:
    """Writes the run into `home`."""
    fleet = Topology.from_dict(
        {
            "clusters": [{"name": name, "processes": 1} for name in NAMES],
            "links": [
                {"from": source, "to": target, "bandwidth": rate, "rtt": "1 ms"}
                for (source, target), rate in CAPACITY.items()
            ],
        }
    )
    placement = Placement(clusters=NAMES, num_experts=4, layers=HELD)
    for index, name in enumerate(NAMES):
        with RunWriter(
            home / name, cluster=name, clusters=NAMES, layers=2, experts=4, emulated=True
        ) as writer:
            (writer.directory / "topology.yaml").write_text(yaml.safe_dump(fleet.to_dict()))
            (writer.directory / "placement.json").write_text(json.dumps(placement.to_dict()))
            for step, durations in STEP_S.items():
                if (seconds := durations[index]) is not None:
                    _write(writer, index, step, seconds)
    return home


def _write(writer: RunWriter, index: int, step: int, seconds: float) -> None:
    times = TIMES[step]
    pairs = sum(map(sum, TRAFFIC[index]))
    local = sum(to[index] for to in TRAFFIC[index])
    writer.step(
        step,
        {
            "loss": 2.0,
            "tokens": times * TOKENS[index],
            "step_s": seconds,
            "local_pairs": times * local,
            "remote_pairs": times * (pairs - local),
        },
        {
            peer: {  # in two channels, which figures add up
                "dispatch": {"sent": 750 * times * there, "received": 750 * times * back[index]},
                "combine": {"sent": 250 * times * there, "received": 250 * times * back[index]},
            }
            for peer, there, back in zip(NAMES, SENT_KB[index], SENT_KB, strict=True)
            if peer != NAMES[index]
        },
        [[times * tokens for tokens in layer] for layer in TRAFFIC[index]],
        [[times * tokens for tokens in layer] for layer in LOAD[index]],
    )
