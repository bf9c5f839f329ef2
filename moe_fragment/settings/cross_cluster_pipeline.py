"""The `chain` section of a recipe: a pipeline across clusters, each of which holds some of the layers and no other."""

from __future__ import annotations

from typing import ClassVar, Literal

from pydantic import Field

from moe_fragment.schema import Count
from moe_fragment.settings.dispatch_quantization import RowLevel
from moe_fragment.settings.spelling import RecipeSection


class ChainConfig(RecipeSection):
    """The `chain` section: layers are spread over the clusters, in the order of the topology."""

    prefix: ClassVar[str] = "chain."
    layers: dict[str, Count] | Literal["measured"] = "measured"
    """Cluster to how many decoder layers it holds; the first has the embedding too, the last the head. `measured`: by
    how fast each runs them and by its memory, when the run begins. Default measured."""
    rows: RowLevel = "exact"
    """In how many bits hidden vectors and their gradients cross while training, as `experts.rows` has it for the way to
    experts. Default exact."""
    cover: int | None = Field(default=None, ge=0)
    """Micro-batches that go forward early for each link, so that nobody waits for it; they take memory. Default: as
    many as the link's rate and round trip need, and there is room for."""
