"""The runs that `benchmarks.unchanged` compares."""

from __future__ import annotations

import itertools
import json
import sysconfig
from dataclasses import dataclass
from pathlib import Path

RECIPE = Path(__file__).with_name("unchanged_recipe.yaml")
SAVED = 7
"""The step of the mid-run checkpoint of `RECIPE`."""
STEPS = 12
"""The last step of `RECIPE`."""
_SHIPPED_STEPS = 8


@dataclass(frozen=True, kw_only=True)
class Case:
    """A recipe with overrides.

    Attributes:
        shipped: the name of a recipe of the earlier commit. Without it, the case trains `RECIPE` and is also resumed.
        in_flight: whether the mid-run checkpoint must hold an unfinished outer step or an unapplied reply.
        from_bucket: whether the run resumes on empty disks, from an encrypted bucket.
    """

    settings: tuple[str, ...]
    shipped: str | None = None
    in_flight: bool = False
    from_bucket: bool = False

    @property
    def steps(self) -> int:
        """The last step of the run."""
        return _SHIPPED_STEPS if self.shipped else STEPS


def _shipped(name: str, *settings: str) -> Case:
    short = (f"train.steps={_SHIPPED_STEPS}", "train.warmup_steps=2", "data.eval_sequences=8")
    return Case(shipped=name, settings=(*settings, *short, "fabric.emulate=false"))


def _strategy(sync: str, *settings: str, in_flight: bool = False, from_bucket: bool = False) -> Case:
    return Case(
        settings=(f"sync={{strategy: {sync}}}", *settings), in_flight=in_flight, from_bucket=from_bucket
    )


def _topology(*ranks: int, rtt: str = "10 ms") -> str:
    """Return the override for fully connected clusters with these numbers of ranks."""
    names = ("alpha", "beta", "gamma", "delta")[: len(ranks)]
    clusters = [{"name": name, "processes": count} for name, count in zip(names, ranks, strict=True)]
    links = [
        {"between": pair, "bandwidth": "1 Gbit/s", "rtt": rtt} for pair in itertools.combinations(names, 2)
    ]
    return f"topology={json.dumps({'clusters': clusters, 'links': links})}"


def _datasets(**domains: dict[str, object]) -> Case:
    return _strategy("allreduce", f"data.domains={json.dumps(domains)}", "data.tokenizer=bytes")


_TEXT = Path(sysconfig.get_path("stdlib"))
"""Its files change only with the version of Python, which is part of the cache key."""
_RARE = "sync={strategy: diloco, every: 3, codec: int8}"
_STOCK = (
    "{hidden_size: 64, intermediate_size: 64, moe_intermediate_size: 32, num_hidden_layers: 2, num_attention_heads: 4, "
    "num_key_value_heads: 2, head_dim: 16, num_experts: 8, num_experts_per_tok: 2}"
)
_THREE = _topology(1, 1, 1)
_LOCAL = "experts.exchange=local"
_REPLICATED = ("placement.policy=replicated", _LOCAL)
_LOSSY = "codec: int4, error_feedback: 0.9"
_STREAMING = f"streaming_diloco, every: 4, fragments: 2, overlap: 1, {_LOSSY}"
_PACED = (_LOCAL, "train.eval_every=1", "fabric.emulate=true", _topology(1, 1, rtt="100 ms"))
"""After every step, an evaluation waits for several round trips. The parameter server's reply needs only one."""
_SLOW_UPLINK = (
    "topology.links=[{from: alpha, to: beta, bandwidth: 1 Gbit/s, one_way: 50 ms}, "
    "{from: beta, to: alpha, bandwidth: 1 Mbit/s, one_way: 50 ms}]"
)
"""Delays beta's push by 0.3 s, so that it reaches the server on alpha after alpha's own, but during the evaluation."""

CASES = {
    "token dispatch, all-reduce": _shipped("demo"),
    "DiLoCo in int8, two micro-batches": _shipped("demo", _RARE, "train.accumulation=2"),
    "local routing": _shipped("demo", _RARE, _LOCAL),
    "bf16, ZeRO-3": _shipped("demo", "deepspeed=zero3-bf16", "topology=two-plus-one"),
    "stock Qwen3-MoE": _shipped("demo", "model.architecture=qwen3_moe", f"model.config={_STOCK}"),
    "pipeline, activation checkpointing": _shipped("pipeline", "data.sequence_length=32"),
    "expert parallelism": _shipped("expert-parallel", "data.sequence_length=32"),
    "allreduce: exact": _strategy("allreduce"),
    "allreduce: codec, error feedback": _strategy(f"allreduce, {_LOSSY}"),
    "allreduce: overlap_grad_reduce": _strategy(
        f"allreduce, overlap_grad_reduce: true, {_LOSSY}", "train.accumulation=2"
    ),
    "allreduce: local routing": _strategy("allreduce", _LOCAL),
    "allreduce: traffic budget": _strategy("allreduce", "experts.traffic_budget=8 kB"),
    "allreduce: text files with weights": _datasets(
        mail={"source": "files", "files": f"{_TEXT}/email/*.py", "weight": 3},
        json={"source": "files", "files": f"{_TEXT}/json/*.py"},
    ),
    "allreduce: text as a stream": _datasets(
        mail={"source": "hub", "path": "text", "data_files": f"{_TEXT}/email/*.py", "streaming": True}
    ),
    "butterfly: every step, three clusters": _strategy("butterfly", _THREE),
    "butterfly: local steps, three clusters": _strategy("butterfly, every: 3", _THREE),
    "butterfly: gossip, four clusters": _strategy("butterfly, every: 2, rounds: one", _topology(1, 1, 1, 1)),
    "local_sgd: sparse codec": _strategy(
        "local_sgd, every: 5, codec: [{topk: {k: 16, block: 64}}], error_feedback: 0.9, divide_by: contributors"
    ),
    "overlapped_local_sgd: exact": _strategy("overlapped_local_sgd", in_flight=True),
    "overlapped_local_sgd: codec, replicated experts, three clusters": _strategy(
        f"overlapped_local_sgd, every: 3, {_LOSSY}", *_REPLICATED, _THREE, in_flight=True
    ),
    "teleport: the guard shortens the interval": _strategy("teleport, every: 4, guard: {warn: 0.01}"),
    "diloco: replicated experts": _strategy("diloco, every: 3, checksum_every: 1", *_REPLICATED),
    "diloco: codec, three clusters": _strategy(f"diloco, every: 5, {_LOSSY}", _THREE),
    "diloco: frozen replicas": _strategy("diloco, every: 3", "experts.exchange=replicas"),
    "streaming_diloco: overlap, codec": _strategy(_STREAMING, in_flight=True),
    "streaming_diloco: overlap, replicated experts, two ranks and one": _strategy(
        "streaming_diloco, every: 4, fragments: 2, overlap: 1", *_REPLICATED, _topology(2, 1), in_flight=True
    ),
    "streaming_diloco: encrypted bucket": _strategy(_STREAMING, _LOCAL, in_flight=True, from_bucket=True),
    "decoupled: quorum of all clusters": _strategy(
        f"decoupled, every: 3, fragments: 2, quorum: 2, grace: 0, {_LOSSY}", *_PACED, in_flight=True
    ),
    "parameter_server: one cluster": _strategy(
        f"parameter_server, every: 1, outer: {{learning_rate: 0.7, momentum: 0.5}}, {_LOSSY}",
        _LOCAL,
        _topology(1),
        in_flight=True,
    ),
    "parameter_server: two clusters in a fixed order": _strategy(
        "parameter_server, every: 1", *_PACED, _SLOW_UPLINK, in_flight=True
    ),
}
"""Cases by label. The label of a strategy case starts with the strategy's name."""
