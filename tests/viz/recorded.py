"""Synthetic run directories of any size, written without training."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from moe_fragment.observe import RunWriter
from moe_fragment.placement import place_experts
from moe_fragment.topology import Topology

NAMES = ("ada", "bob", "cyd", "dee", "eve", "fay", "gus", "hal")
LAYERS_BYTES = 1024
"""Bytes per dispatched token over all layers, chosen to keep link utilisation below 100 %."""


def topology(count: int) -> Topology:
    """Build a topology of local clusters in which neighbours have faster links."""
    names = NAMES[:count]
    return Topology.from_dict(
        {
            "clusters": [{"name": name, "processes": 2} for name in names],
            "links": [
                {
                    "between": [a, b],
                    "bandwidth": f"{100 / (1 + j - i):.0f} Mbit/s",
                    "rtt": f"{10 * (j - i)} ms",
                }
                for i, a in enumerate(names)
                for j, b in enumerate(names)
                if i < j
            ],
        }
    )


class Recorded:
    """A synthetic run in the directory `home`. `write` appends steps; extra keywords go into its recipe."""

    def __init__(
        self,
        home: Path,
        *,
        clusters: int = 3,
        layers: int = 4,
        experts: int = 8,
        seed: int = 0,
        **recipe: Any,
    ) -> None:
        self.home, self.layers, self.experts = home, layers, experts
        self.fleet = topology(clusters)
        self.names = self.fleet.names
        self.placement = place_experts(
            self.fleet, num_experts=experts, layers=range(1, layers + 1), policy="even"
        )
        self.owner_LE = np.array(
            [[self.placement.holders(layer, e)[0] for e in range(experts)] for layer in self.placement.layers]
        )
        self.random = np.random.default_rng(seed)
        self.shares_LE = self.random.dirichlet([8.0] * experts, size=layers)
        self.step = 0
        self.writers = [self._writer(name) for name in self.names]
        for writer in self.writers:
            (writer.directory / "topology.yaml").write_text(yaml.safe_dump(self.fleet.to_dict()))
            (writer.directory / "placement.json").write_text(json.dumps(self.placement.to_dict()))
            (writer.directory / "recipe.yaml").write_text(yaml.safe_dump({"name": home.name, **recipe}))

    def rejoin(self, name: str, *, experts_step: int) -> None:
        """Rejoin an absent cluster with experts from an earlier step."""
        index = self.names.index(name)
        self.writers[index].close()
        self.writers[index] = self._writer(name, self.step)
        message = f"took step {self.step} from another; its own experts are of step {experts_step}"
        self.writers[index].event("healed", message, step=self.step, experts_step=experts_step)

    def resume(self, step: int) -> None:
        """Resume the run after `step`."""
        self.close()
        self.writers, self.step = [self._writer(name, step) for name in self.names], step

    def _writer(self, name: str, resume_step: int | None = None) -> RunWriter:
        return RunWriter(
            self.home / name,
            cluster=name,
            clusters=self.names,
            layers=self.layers,
            experts=self.experts,
            emulated=True,
            resume_step=resume_step,
        )

    def close(self) -> None:
        """Close the log files."""
        for writer in self.writers:
            writer.close()

    def write(self, steps: int, *, tokens: int = 1000, without: tuple[str, ...] = ()) -> Recorded:
        """Append steps from which the clusters in `without` are absent."""
        count = len(self.names)
        for _ in range(steps):
            self.step += 1
            for index, writer in enumerate(self.writers):
                if self.names[index] in without:
                    continue
                load_LE = self.random.multinomial(2 * tokens, self.shares_LE)
                traffic_LC = np.stack(
                    [(load_LE * (self.owner_LE == cluster)).sum(1) for cluster in range(count)], axis=1
                )
                remote = int(traffic_LC.sum() - traffic_LC[:, index].sum())
                bytes_C = traffic_LC.sum(0) * LAYERS_BYTES // self.layers
                trunk = 4_000_000 if self.step % 8 == 0 else 0
                wan = {
                    name: {
                        "dispatch": {"sent": int(bytes_C[peer]), "received": int(bytes_C[peer])},
                        "trunk": {"sent": trunk, "received": trunk},
                    }
                    for peer, name in enumerate(self.names)
                    if peer != index
                }
                compute, wait = 0.1 + 0.01 * index, 0.05 + 0.02 * self.random.random()
                scalars: dict[str, float] = {
                    "loss": 2 + 3 * math.exp(-self.step / 40) + 0.02 * self.random.standard_normal(),
                    "tokens": tokens,
                    "step_s": compute + wait + 0.01,
                    "compute_s": compute,
                    "local_wait_s": 0.01,
                    "wan_wait_s": wait,
                    "wan_hidden_s": 0.02,
                    "remote_pairs": remote,
                    "local_pairs": int(load_LE.sum()) - remote,
                    "remote_rows": remote,
                }
                if trunk:
                    scalars |= {"trunk_distance": 0.1 / self.step, "trunk_cosine": 0.5, "codec_error": 0.01}
                writer.step(self.step, scalars, wan, traffic_LC, load_LE, without)
        return self
