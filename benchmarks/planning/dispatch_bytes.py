"""The token traffic of a model whose experts are divided evenly among the clusters."""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import dispatch_counts, token_bytes
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.shares import split
from moe_fragment.planning.shape import ModelShape
from moe_fragment.settings.dispatch_quantization import DispatchQuantization
from moe_fragment.settings.strategies import ALL_REDUCE


def dispatch_bytes(shape: ModelShape, *, clusters: int, quantization: DispatchQuantization) -> float:
    """Return the bytes that one token causes on all links, in forward and backward. Unquantized tokens are bf16."""
    job = Job(model=shape, sequence_length=1, batch=clusters, dispatch_quantization=quantization)
    pinned = split(shape.num_experts, [1.0] * clusters)
    candidate = Candidate(strategy=ALL_REDUCE, batches=(1,) * clusters, pinned=pinned, row_codec="bf16")
    remote_clusters = float(dispatch_counts(job, candidate)[0].sum()) / clusters
    return len(shape.moe_layers) * remote_clusters * sum(token_bytes(job, candidate))
