"""A requantized mean equals the encoded mean of the decoded updates, and its traffic is bounded."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.codecs import parse_codec
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync import GradientSync, Rounds
from moe_fragment.sync.merge import decoded_mean
from moe_fragment.sync.sharded import requantized_mean
from tests.fabric.pair import fabrics, together
from tests.sync.copies import AVERAGE, Copy, synced


def update_of(cluster, size):
    return torch.randn(size, generator=torch.Generator().manual_seed(cluster))


@settings(max_examples=20, deadline=None)
@given(
    tokens=st.lists(st.integers(0, 9), min_size=3, max_size=6).filter(any),
    size=st.integers(1, 700),
    spec=st.sampled_from(["int4", "int8", "fp8", "bf16", {"int4": {"block": 6}}]),
)
def test_all_clusters_get_the_encoded_mean(tokens, size, spec):
    """Some clusters have no tokens, and a short vector leaves some without a piece."""

    def run(fabric):
        copy = Copy({"w": size}, 0.0)
        sync = synced(fabric, copy, Rounds(every=1, outer=AVERAGE, requantize=True), codec=spec)
        copy.flat -= update_of(fabric.cluster, size)
        sync.after_step(1, tokens[fabric.cluster])
        return -copy.flat

    codec = parse_codec(spec)
    payloads = {cluster: codec.encode(update_of(cluster, size)) for cluster in range(len(tokens))}
    expected = decoded_mean(codec, payloads, dict(enumerate(tokens)), size)
    if sum(map(bool, tokens)) > 2:
        expected = codec.decode(codec.encode(expected), size)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(requantized_mean, "CHUNK_ELEMENTS", 50)
        for mean in together(fabrics(len(tokens)), run):
            assert torch.equal(mean, expected)


@settings(max_examples=15, deadline=None)
@given(
    clusters=st.integers(2, 5),
    size=st.integers(1, 700),
    spec=st.sampled_from(["int4", "int8", "fp8", "bf16"]),
    decay=st.sampled_from([None, 0.5]),
)
def test_gradient_sums_match_one_process(clusters, size, spec, decay):
    """The steps share their buffers, so each has other gradients."""
    steps = range(3)

    def run(fabric):
        copy = Copy({"w": size})
        vector = copy.vector(fabric, copy.sizes)
        sync = GradientSync(vector, codec=parse_codec(spec), error_feedback=decay, requantize=True)
        results = []
        for step in steps:
            gradient = update_of(10 * step + fabric.cluster, size)
            fabric.begin_step(step)
            sync.reduce([gradient])
            sync.finish_step(True)
            results.append((gradient, sync.codec_loss[:2]))
        return results

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(requantized_mean, "CHUNK_ELEMENTS", 50)
        results = together(fabrics(clusters), run)
    codec = parse_codec(spec)
    errors = [torch.zeros(size)] * clusters
    for step in steps:
        inputs = [update_of(10 * step + at, size) + (decay or 0) * error for at, error in enumerate(errors)]
        sent = [codec.decode(codec.encode(values), size) for values in inputs]
        errors = [values - decoded for values, decoded in zip(inputs, sent, strict=True)]
        expected = sum(sent)
        if clusters > 2:
            expected = codec.decode(codec.encode(expected), size)
        for cluster, own in enumerate(results):
            total, squares = own[step]
            assert torch.equal(total, expected)
            measured = (errors[cluster], inputs[cluster])
            assert squares == pytest.approx([float(each.square().sum()) for each in measured], rel=1e-4)


def test_eight_clusters_each_send_less_than_twice_as_much_as_two():
    size = 8 * 1024

    def run(fabric):
        copy = Copy({"w": size}, 0.0)
        sync = synced(fabric, copy, Rounds(every=1, outer=AVERAGE, requantize=True), codec="int4")
        copy.flat += update_of(fabric.cluster, size)
        sync.after_step(1, 10)
        return sum(
            traffic.sent for (_, channel), traffic in fabric.meter.drain().items() if channel == "trunk"
        )

    payload = parse_codec("int4").payload_bytes(size)
    assert together(fabrics(2), run) == [payload] * 2
    assert together(fabrics(8), run) == [1.75 * payload] * 8


def test_a_gradient_that_is_not_finite_spoils_the_sum_on_all_clusters():
    """The step is then skipped everywhere. With 130 values, the faulty cluster has no piece of its own."""

    def run(fabric):
        copy = Copy({"w": 130})
        sync = GradientSync(copy.vector(fabric, copy.sizes), codec=parse_codec("int4"), requantize=True)
        if fabric.cluster == 0:
            copy.flat[0] = torch.inf
        with fabric.commit_scope(0):
            sync.reduce([copy.flat])
        return copy.flat

    for flat in together(fabrics(4), run):
        assert flat.isnan().all()


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"strategy": "overlapped_local_sgd", "codec": "int4"}, True),
        ({"strategy": "overlapped_local_sgd", "codec": "int4", "requantize": False}, False),
        ({"strategy": "overlapped_local_sgd", "codec": "sign", "error_feedback": 1.0}, False),
        ({"strategy": "overlapped_local_sgd"}, False),
        ({"strategy": "local_sgd", "codec": "int4"}, False),
        ({"codec": "int8", "requantize": True}, True),
    ],
)
def test_only_the_overlapped_strategy_requantizes_by_default(fields, expected):
    assert SyncConfig.model_validate(fields).requantizes == expected


@pytest.mark.parametrize("codec", [None, "fp4", "sign", "pursuit", [{"topk": {"k": 8}}, "int8"]])
def test_a_codec_that_cannot_hold_a_mean_is_refused(codec):
    feedback = {"error_feedback": 1.0} if codec else {}
    with pytest.raises(ValueError, match="needs a dense, lossy codec with at least 4 bits"):
        SyncConfig.model_validate({"codec": codec, "requantize": True, **feedback})
