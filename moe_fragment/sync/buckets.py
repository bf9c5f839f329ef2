"""Divides the trunk into buckets, whose gradients can be summed across clusters while the backward pass still runs.

The buckets follow from the parameters' names, so all clusters form the same ones, whatever their pipeline stages. The
data-parallel ranks of a stage each send an equal part of its parameters in a bucket, because ZeRO's shards would leave
that work to one or two of them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from moe_fragment.fabric import Fabric
from moe_fragment.settings.sync import MAX_BUCKETS, MIN_BUCKET_ELEMENTS
from moe_fragment.sync.canonical import CanonicalVector, FlatRun
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.redistribution import overlaps
from moe_fragment.sync.sharded_state import ModelHost


class GradientBucket:
    """One bucket's layout on this rank. Construction is collective over the cluster.

    Args:
        sizes: the number of elements of each parameter in the bucket.
        on_stage: the names of the parameters on this rank's pipeline stage.
        width: the number of data-parallel ranks of a stage.
    """

    def __init__(
        self, fabric: Fabric, sizes: Mapping[str, int], on_stage: Collection[str], width: int
    ) -> None:
        self.vector = CanonicalVector(sizes)
        self.held = CanonicalVector({name: size for name, size in sizes.items() if name in on_stage})
        """The bucket's parameters on this stage. They may be none."""
        self.part_size = -(-self.held.size // width)
        """The length of each of the `width` parts of `held`. The last ones are padded."""
        self.part_index = fabric.local_rank % width
        parameters = [
            FlatRun(start, sizes[name], 0, self.vector.starts[name])
            for name, start in self.held.starts.items()
        ]
        if width == 1:
            runs = [FlatRun(run.position, run.size, index, 0) for index, run in enumerate(parameters)]
        else:
            part = FlatRun(self.part_index * self.part_size, self.part_size, 0, 0)
            runs = [
                FlatRun(in_bucket.position, in_part.size, 0, in_part.position)
                for in_bucket, in_part in overlaps(parameters, [part])
            ]
        self.rails = RailVector(fabric, self.vector, runs)
        """Describes this rank's part as its only flat buffer. A stage's only rank has one buffer for each parameter of
        `held` instead, so that it need not copy their gradients."""


def gradient_buckets(fabric: Fabric, engine: ModelHost, trunk: Mapping[str, int]) -> list[GradientBucket]:
    """Return the buckets in the order in which backward completes them. Collective over the cluster.

    They hold the output head and all layers but the first, whose gradients come too late. `trunk` has the number of
    elements of each trainable parameter.
    """
    stack = next(filter(None, fabric.cluster_gather(_layer_stack(engine))))
    depths = {name: _depth(name, stack) for name in trunk}
    buckets: list[dict[str, int]] = []
    bucket_size = max(MIN_BUCKET_ELEMENTS, sum(trunk.values()) / MAX_BUCKETS)
    for name in sorted(filter(depths.get, trunk), key=lambda name: (-depths[name], name)):
        if not buckets or sum(buckets[-1].values()) >= bucket_size:
            buckets.append({})
        buckets[-1][name] = trunk[name]
    on_stage = {name for name, _ in engine.module.named_parameters()}
    return [GradientBucket(fabric, sizes, on_stage, engine.width) for sizes in buckets]


def _layer_stack(engine: ModelHost) -> str:
    """Return what precedes the index in the names of decoder layers, or nothing on a stage without experts."""
    if not engine.fragmented.layers:
        return ""
    layer = engine.fragmented.layers[0]
    return layer.name[: layer.name.rindex(f".{layer.index}.") + 1]


def _depth(name: str, stack: str) -> float:
    """Return the index of a parameter's layer. It is infinite for the output head, and 0 for everything else."""
    if name.startswith(stack):
        return int(name.removeprefix(stack).partition(".")[0])
    return math.inf if "lm_head" in name.split(".") else 0
