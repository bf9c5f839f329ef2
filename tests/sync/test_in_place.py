"""Chunked, in-place syncs equal plain arithmetic on whole vectors, and change no state unless they are applied."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from moe_fragment.codecs import Codec, chunks, parse_codec
from moe_fragment.codecs.stages.floats import Bf16
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.wire import Frame, kind_name
from moe_fragment.sync import Guard, OuterSGD, Rounds, checksum, norms
from moe_fragment.sync.error_feedback import EncodedUpdate
from moe_fragment.sync.sharded import redistribution
from tests.codecs.test_chunks import gaussian
from tests.fabric.pair import ends_of, fabrics, together
from tests.sync.copies import Copy, stored, synced

SIZE = 5003
SPARSE = [{"topk": {"k": 4, "block": 64}}, "sigma"]
ROUNDS = Rounds(every=1, outer=OuterSGD(0.7, 0.9), mix=0.3, check_every=1)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    assert chunks.CHUNK_ELEMENTS % norms.CHUNK == 0
    monkeypatch.setattr(chunks, "CHUNK_ELEMENTS", 1024)
    monkeypatch.setattr(norms, "CHUNK", 256)
    monkeypatch.setattr(redistribution, "ROUND_ELEMENTS", 999)


@pytest.mark.parametrize(
    ("spec", "decay"),
    [(None, None), ("fp4", None), ({"int4": {"block": 3}}, 0.9), ("pursuit", 0.9), (SPARSE, 0.9)],
    ids=str,
)
def test_outer_steps_equal_whole_vector_arithmetic(
    spec: Any, decay: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(fabric: Fabric) -> dict[str, torch.Tensor]:
        copy = Copy({"w": SIZE})
        sync = synced(fabric, copy, ROUNDS, codec=spec, error_feedback=decay)
        for step in (1, 2):
            copy.flat += gaussian(SIZE, 3 * step + fabric.cluster)
            sync.after_step(step, 1 + fabric.cluster)
        return {"local": copy.flat, **stored(sync)}

    states = together(fabrics(3), run)
    monkeypatch.setattr(chunks, "CHUNK_ELEMENTS", 8192)
    codec = parse_codec(spec)
    outer = torch.ones(SIZE)
    velocity = torch.zeros(SIZE)
    local = [outer] * 3
    residuals = [torch.zeros(SIZE)] * 3
    for step in (1, 2):
        mean = torch.zeros(SIZE)
        for cluster, share in enumerate((1 / 6, 2 / 6, 3 / 6)):
            local[cluster] = local[cluster] + gaussian(SIZE, 3 * step + cluster)
            update = (decay or 0) * residuals[cluster] + (outer - local[cluster])
            payload = codec.encode(update, gradient=torch.zeros(SIZE))
            residuals[cluster] = update - codec.decode(payload, SIZE)
            if spec is None:
                mean += share * update
            else:
                codec.add(payload, mean, weight=share)
        velocity = 0.9 * velocity + mean
        outer = outer - 0.7 * (mean + 0.9 * velocity)
        local = [torch.lerp(outer, weights, 0.3) for weights in local]
    for state, weights, residual in zip(states, local, residuals, strict=True):
        expected = {"local": weights, "outer_weight": outer, "outer_velocity": velocity}
        torch.testing.assert_close(
            state, expected | ({"error_feedback": residual} if decay else {}), rtol=0, atol=0
        )


@pytest.mark.parametrize("spec", ["sign", "fp4", SPARSE], ids=str)
def test_error_norms_equal_those_of_whole_vectors(spec: Any) -> None:
    codec = parse_codec(spec)
    update = gaussian(SIZE)
    work = update.clone()
    own = EncodedUpdate(codec, codec.encode(update), work, work)
    sent = codec.decode(own.payload, SIZE)
    whole = norms.SquareNorms(3, update.device)
    for index, part in enumerate((update - sent, update - sent + sent, sent)):
        whole.add(index, part)
    assert own.decode() == whole.totals()


@pytest.mark.parametrize("first", [0, 30 * 10**9])
def test_checksum_equals_its_definition(first: int) -> None:
    values = gaussian(SIZE)
    expected = sum(
        position * bits for position, bits in enumerate(values.view(torch.int32).tolist(), first + 1)
    )
    assert checksum(values, first) % 2**64 == expected % 2**64


def test_checksum_before_the_vote_is_that_of_the_updated_weights() -> None:
    copy = Copy({"w": SIZE})
    mean = gaussian(SIZE)
    [fragment] = synced(fabrics(1)[0], copy, ROUNDS).fragments
    for _ in range(2):
        announced = fragment.checksum_after(ROUNDS.outer, mean)
        fragment.optimizer_state.step(ROUNDS.outer, fragment.global_weights, mean, mean.device)
        assert announced == checksum(fragment.global_weights, 0)


@pytest.mark.parametrize("spec", ["fp4", SPARSE], ids=str)
def test_each_cluster_decodes_each_payload_once(spec: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    stage = type(parse_codec(spec).values)
    calls = []
    decoder = stage.decoder

    def counted(*arguments: Any) -> Any:
        calls.append(arguments)
        return decoder(*arguments)

    def run(fabric: Fabric) -> None:
        synced(fabric, Copy({"w": SIZE}), ROUNDS, codec=spec, error_feedback=0.9).after_step(1, 10)

    monkeypatch.setattr(stage, "decoder", counted)
    together(fabrics(3), run)
    assert len(calls) == 3 * 3


@pytest.mark.parametrize("outcome", ["failed", "refused"])
def test_unapplied_outer_step_changes_no_state(outcome: str) -> None:
    """In the failed step, one cluster finds the last chunk corrupt, and the other is outvoted with a complete mean."""

    def corrupt(message: bytes) -> bytes:
        return message[:-1] + b"\xff" if kind_name(Frame.decode(message).kind) == "trunk" else message

    def run(fabric: Fabric) -> None:
        copy = Copy({"w": SIZE})
        sync = synced(fabric, copy, ROUNDS, codec="int8", error_feedback=0.9, guard=Guard(5.0, 5.0))
        copy.flat += gaussian(SIZE, fabric.cluster)
        assert [report.outcome for report in sync.after_step(1, 10)] == ["merged"]
        copy.flat += gaussian(SIZE, 2 + fabric.cluster) * (100 if outcome == "refused" else 1)
        before = {"local": copy.flat.clone(), **stored(sync)}
        if outcome == "failed" and fabric.cluster:
            ends_of(fabric).tamper(corrupt)
        assert [report.outcome for report in sync.after_step(2, 10)] == [outcome]
        torch.testing.assert_close({"local": copy.flat, **stored(sync)}, before, rtol=0, atol=0)

    together(fabrics(2), run)


def test_custom_outer_optimizer_gets_whole_vectors_once_per_step() -> None:
    sizes = []

    class SignSGD(OuterSGD):
        def step(self, weights, velocity, gradient):
            sizes.append(len(weights))
            return super().step(weights, velocity, gradient.sign())

    def run(fabric: Fabric) -> torch.Tensor:
        copy = Copy({"w": SIZE})
        sync = synced(fabric, copy, Rounds(every=1, outer=SignSGD(0.25, 0.0), check_every=1))
        copy.flat += 7
        sync.after_step(1, 1)
        return copy.flat

    assert [weights.unique().tolist() for weights in together(fabrics(2), run)] == [[1.25]] * 2
    assert sizes == [SIZE] * 2


def test_state_is_not_overwritten_by_later_outer_steps() -> None:
    def run(fabric: Fabric) -> None:
        copy = Copy({"w": SIZE})
        sync = synced(fabric, copy, ROUNDS)
        [(*_, before)] = sync.state()
        copy.flat += 7
        sync.after_step(1, 1)
        assert (before == 1).all()
        assert (stored(sync)["outer_weight"] > 1).all()

    together(fabrics(2), run)


def test_custom_format_may_decode_only_whole_vectors() -> None:
    class Reversed(Bf16):
        def encode(self, values, out, scratch, seed):
            super().encode(values.flip(0), out, scratch, seed)

        def decode(self, payload, out, scratch):
            super().decode(payload, out, scratch)
            out.copy_(out.flip(0))

    codec = Codec(Reversed())
    values = gaussian(SIZE).bfloat16().float()
    payload = codec.encode(values)
    assert torch.equal(codec.decode(payload, SIZE), values)
    assert torch.equal(torch.cat([chunk.clone() for _, chunk in codec.decode_chunks(payload, SIZE)]), values)
