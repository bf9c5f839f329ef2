"""Chunked, in-place asynchronous syncs equal plain arithmetic on whole vectors."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from moe_fragment.codecs import chunks, parse_codec
from moe_fragment.fabric import Fabric
from moe_fragment.sync import AsynchronousSync, OuterSGD, Policy
from tests.codecs.test_chunks import gaussian
from tests.fabric.pair import fabrics, together
from tests.sync.copies import Copy
from tests.sync.test_async_syncer import push, syncer

SIZE = 5003
ROUNDS = 3
SHARES = (1 / 5, 4 / 5)
"""The weights of two clusters that train on one and two tokens per step."""


def train(spec: Any, decay: float | None, merge: Any) -> list[tuple[torch.Tensor, float]]:
    """Return each cluster's weights and reported distance after `ROUNDS` replies, which arrive one step late."""

    def run(fabric: Fabric) -> tuple[torch.Tensor, float]:
        copy = Copy({"w": SIZE})
        sync = AsynchronousSync(
            [copy.vector(fabric, copy.sizes)],
            Policy(OuterSGD(0.7, 0.9), quorum=2, merge=merge, staleness=1),
            every=1,
            masters=copy.masters,
            publish=copy.publish,
            codec=parse_codec(spec),
            error_feedback=decay,
        )
        sync.begin(0)
        for step in range(ROUNDS + 1):
            copy.flat += gaussian(SIZE, 2 * step + fabric.cluster)
            reports = sync.after_step(step + 1, 1 + fabric.cluster)
        weights = copy.flat.clone()
        sync._apply_reply(ROUNDS + 1)
        assert sync.barrier(ROUNDS + 1, last=True)
        sync.after_step(ROUNDS + 1, 0, last=True)
        return weights, reports[0].distance

    return together(fabrics(2), run)


def norm(vector: torch.Tensor) -> float:
    return float(vector.double().norm())


def weighted(terms: list[Any]) -> Any:
    return sum(share * term for share, term in zip(SHARES, terms, strict=True))


@pytest.mark.parametrize("merge", ["average", "rda"])
@pytest.mark.parametrize(("spec", "decay"), [(None, None), ("fp4", None), ("int4", 0.9), ("topk", 0.9)])
def test_pushes_and_merges_equal_whole_vector_arithmetic(
    spec: Any, decay: float | None, merge: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    codec = parse_codec(spec)
    outer = torch.ones(SIZE)
    velocity = torch.zeros(SIZE)
    local = outer + torch.stack([gaussian(SIZE, 0), gaussian(SIZE, 1)])
    residuals = torch.zeros(2, SIZE)
    for step in range(1, ROUNDS + 1):
        updates = (decay or 0) * residuals + (outer - local)
        sent = [codec.decode(codec.encode(update), SIZE) for update in updates]
        residuals = updates - torch.stack(sent)
        mean = weighted(sent)
        if merge == "rda":
            direction = weighted([vector / norm(vector) for vector in sent])
            mean = weighted([*map(norm, sent)]) * (direction / norm(direction))
        velocity = 0.9 * velocity + mean
        outer = outer - 0.7 * (mean + 0.9 * velocity)
        distances = [norm(outer - pushed) / norm(outer) for pushed in local]
        trained = local + torch.stack([gaussian(SIZE, 2 * step), gaussian(SIZE, 2 * step + 1)])
        local = outer + (trained - local)
    monkeypatch.setattr(chunks, "CHUNK_ELEMENTS", 1024)
    weights, reported = zip(*train(spec, decay, merge), strict=True)
    assert torch.equal(torch.stack(weights), local)
    assert reported == pytest.approx(distances, rel=1e-12)


@pytest.mark.parametrize(("decay", "per_round"), [(None, 2), (0.9, 3)])
def test_no_cluster_decodes_a_push_twice(
    decay: float | None, per_round: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server's cluster decodes both pushes. The other cluster decodes its own only for error feedback."""
    stage = type(parse_codec("int4").values)
    calls = []
    decoder = stage.decoder

    def counted(*arguments: Any) -> Any:
        calls.append(arguments)
        return decoder(*arguments)

    monkeypatch.setattr(stage, "decoder", counted)
    train("int4", decay, "rda")
    assert len(calls) == per_round * (ROUNDS + 1)


def test_outer_steps_are_in_place_but_spare_snapshots() -> None:
    server = syncer(clusters=1, size=1, outer=OuterSGD(1.0, 0.5))

    def step() -> list[torch.Tensor]:
        server.offer(push(0, [2.0], version=server.versions[0]), 0.0)
        server.merge(0.0)
        return [*server.weights, *server.optimizer_states[0].tensors.values()]

    initial = server.weights[0]
    step()
    snapshot = server.served()
    assert all(first is second for first, second in zip(step(), step(), strict=True))
    velocity = snapshot.optimizer_states[0].tensors["velocity"]
    assert [float(tensor) for tensor in (initial, *snapshot.weights, velocity)] == [0, -3, 2]
