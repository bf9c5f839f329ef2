"""The assignment of decoder layers to the clusters of a cross-cluster pipeline."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from moe_fragment.placement import Placement


@dataclass(frozen=True)
class ClusterPartition:
    """The assignment of decoder layers to the clusters of a cross-cluster pipeline.

    Each field is a tuple with one entry per cluster, from the start of the pipeline to its end. All ranks hold the same
    assignment.
    """

    members: tuple[int, ...]
    """Indices of the clusters that hold layers."""
    layers: tuple[int, ...]
    """Number of decoder layers on each cluster."""
    behind: tuple[int, ...]
    """Number of warm-up micro-batches that keep each cluster's last stage busy until its first gradient returns."""

    def held(self, cluster: int) -> range:
        """Return the indices of a cluster's decoder layers."""
        index = self.members.index(cluster)
        return range(sum(self.layers[:index]), sum(self.layers[: index + 1]))

    def pipeline_layers(self, cluster: int) -> range:
        """Return the indices of the pipeline modules that `cluster` runs.

        The modules are numbered in this order: the embedding, the decoder layers, the final norm and the output head.
        """
        return to_pipeline_layers(self.held(cluster), sum(self.layers))

    def neighbours(self, cluster: int) -> tuple[int | None, int | None]:
        """Return the previous and the next cluster in the pipeline, with None at either end."""
        padded = [None, *self.members, None]
        index = padded.index(cluster)
        return padded[index - 1], padded[index + 1]

    def by_name(self, names: Sequence[str]) -> dict[str, int]:
        """Return the number of decoder layers by cluster name, as recipes and checkpoint manifests store it."""
        return {names[cluster]: count for cluster, count in zip(self.members, self.layers, strict=True)}

    def placement(self, names: Sequence[str], num_experts: int, layers: Sequence[int]) -> Placement:
        """Build the placement that puts all experts of each MoE layer on the cluster that holds the layer."""
        return Placement(
            clusters=tuple(names),
            num_experts=num_experts,
            layers={
                layer: tuple(
                    tuple(range(num_experts)) if index in self.members and layer in self.held(index) else ()
                    for index in range(len(names))
                )
                for layer in layers
            },
        )

    def outline(self, names: Sequence[str]) -> str:
        """Return a log line that lists the layers on each cluster.

        The line also gives the number of micro-batches that each cluster runs to fill the pipeline.
        """
        descriptions = []
        for cluster, warmup in zip(self.members, self.behind, strict=True):
            held = self.held(cluster)
            span = f"layers {held[0]} to {held[-1]}" if len(held) > 1 else f"layer {held[0]}"
            suffix = f" with {warmup} warm-up micro-batch{'es' * (warmup > 1)}" if warmup else ""
            descriptions.append(f"{names[cluster]} holds {span}{suffix}")
        return f"cross-cluster pipeline: {'; '.join(descriptions)}"


def to_pipeline_layers(held: range, layers: int) -> range:
    """Convert the decoder layer indices `held` to pipeline layer indices.

    The pipeline consists of the embedding, `layers` decoder layers, the final norm and the head. The embedding is
    included with the first decoder layer. The final norm and the head are included with the last decoder layer.
    """
    return range(held.start + 1 if held.start else 0, held.stop + (1 if held.stop < layers else 3))
