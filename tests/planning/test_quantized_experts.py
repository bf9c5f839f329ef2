"""The cost model counts quantized experts, and the search uses them only when it must."""

from dataclasses import replace

import pytest

from moe_fragment.planning import fleet_of, plan, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.catalogue.models import models
from moe_fragment.planning.cost_model.cluster_loss import cluster_loss
from moe_fragment.planning.cost_model.memory import Memory, memory
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.quantization import jobs_to_try
from moe_fragment.planning.search.recommend import describe_missing_hardware, recommend
from moe_fragment.planning.shape import Trainable
from moe_fragment.schema import FieldError
from moe_fragment.topology import Topology
from moe_fragment.wire_formats.blocks import MXFP4, PIECE_BYTES, ScaledFormat

LAYERS = 48
WEIGHTS = 3 * 2048 * 768
FP8 = ScaledFormat("e4m3", (128, 128), "float32")
QWEN = models()["Qwen3-30B-A3B"].shape
PINNED = Candidate(strategy="allreduce", batches=(2, 2), pinned=(64, 64))


def frozen_job(**fields) -> Job:
    trainable = Trainable(layers=(100_000,) * LAYERS, expert=(0,) * LAYERS, frozen_expert_weights=WEIGHTS)
    model = QWEN.model_copy(update={"trainable": trainable})
    return Job(model=model, sequence_length=512, batch=4, is_pretrained=True, **fields)


def make_fleet(memory_gb: int, sites: int = 1, ranks: int = 1) -> Fleet:
    cluster = {"processes": ranks, "accelerator": "h100", "memory": f"{memory_gb} GB"}
    clusters = [{"name": name, **cluster} for name in "ab"[:sites]]
    links = [{"between": "all", "bandwidth": "10 Gbit/s", "rtt": "2 ms"}] if sites > 1 else []
    return fleet_of(Topology.from_dict({"clusters": clusters, "links": links}), dtype="bf16")[0]


def rank_memory(job: Job, **changes) -> Memory:
    site = make_fleet(80, ranks=2).sites[0]
    return memory(job, site, replace(PINNED, **changes), experts_held=64, cluster=0)


@pytest.mark.parametrize(("name", "size"), [("int8", 132 / 128), ("int4", 20 / 32), ("native", 17 / 32)])
def test_resident_bytes_of_experts_and_replicas(name, size):
    job = frozen_job(expert_quantization=name, published_format=MXFP4)
    held = LAYERS * 64 * WEIGHTS
    assert rank_memory(frozen_job()).states - rank_memory(job).states == held * (2 - size)
    assert rank_memory(job, expert_parallel=True).expert_weights == held * size / 2
    assert rank_memory(job, exchange="replicas").replicas == held * size / 2
    assert cluster_loss(job, make_fleet(80, sites=2), PINNED, lost=1).replica_bytes == {"a": held * size}


def test_zero3_does_not_shard_quantized_experts():
    job = frozen_job(expert_quantization="int4")
    experts = LAYERS * 64 * WEIGHTS * 0.625
    assert rank_memory(job, zero=3).weights - experts == (rank_memory(job).weights - experts) / 2


def test_dequantization_takes_bounded_memory_and_some_time():
    job = frozen_job(expert_quantization="int4")
    assert rank_memory(frozen_job()).dequantization == 0
    assert PIECE_BYTES / 2 < rank_memory(job).dequantization < 2 * PIECE_BYTES
    fleet = make_fleet(80, sites=2)
    large = replace(PINNED, batches=(32, 32))  # In a small batch, the GPU would wait for its host anyway.
    assert predict(job, fleet, large).step_s > predict(frozen_job(), fleet, large).step_s


def test_bf16_experts_are_upcast_one_projection_at_a_time():
    fields = frozen_job(dtype="fp32").model_dump()
    fields["model"]["trainable"]["bf16_checkpoint"] = True
    assert rank_memory(Job(**fields)).dequantization == pytest.approx(4 * 64 * 2048 * 2 * 768)


def test_failover_advice_names_the_setting_that_applies():
    job = frozen_job(expert_quantization="int8")
    loss = cluster_loss(job, make_fleet(24, sites=2), PINNED, 1, [rank_memory(job)] * 2)
    assert loss.response == "wait"
    assert loss.fix.startswith("set model.expert_quantization: int4")


@pytest.mark.parametrize(
    ("memory_gb", "published", "expected"),
    [(80, FP8, None), (48, None, "int8"), (48, FP8, "native"), (32, FP8, "int4"), (32, MXFP4, "native")],
)
def test_least_rounding_that_fits_is_chosen(memory_gb, published, expected):
    job = frozen_job(published_format=published)
    fleet = make_fleet(memory_gb)
    result = plan(job, fleet)
    assert result.best.job.expert_quantization == expected
    assert any("model.expert_quantization" in line for line in result.advice) == (expected is not None)
    assert recommend(job, fleet).rows[0].job.expert_quantization == expected


def test_checkpoint_is_never_rounded_into_a_larger_format():
    variants = jobs_to_try(frozen_job(published_format=MXFP4))
    assert [job.expert_quantization for job in variants] == [None, "native"]


def test_rounding_is_preferred_to_masking():
    result = plan(
        frozen_job(), make_fleet(48, sites=2), strategies=["diloco"], exchange=["replicas", "local"]
    )
    assert result.job.expert_quantization == "int8"
    assert not result.best.masks_pretrained


def test_quantized_experts_are_not_gathered():
    job = frozen_job(expert_quantization="int4")
    fleet = make_fleet(24, sites=2)
    assert all(row.candidate.exchange != "weights" for row in plan(job, fleet, strategies=["allreduce"]).rows)
    with pytest.raises(FieldError, match="`weights` cannot be used"):
        plan(job, fleet, exchange=["weights"])


@pytest.mark.parametrize("name", ["none", "int8"])
def test_given_format_is_kept_and_a_smaller_one_is_advised(name):
    job = frozen_job(expert_quantization=name)
    with pytest.raises(FieldError, match=r"less memory with model\.expert_quantization=int4"):
        plan(job, make_fleet(32))
    advice = describe_missing_hardware(job, make_fleet(32))
    assert advice.endswith("or on 1 x H100-SXM-80 in a with model.expert_quantization=int4")


def test_refusal_says_that_quantization_was_tried():
    with pytest.raises(FieldError, match=r"even with model\.expert_quantization=int4"):
        plan(frozen_job(), make_fleet(16))


def test_trained_experts_are_not_quantized():
    with pytest.raises(FieldError, match=r"model\.lora needs far less memory"):
        plan(Job(model=QWEN, sequence_length=512, batch=4, is_pretrained=True), make_fleet(32))
    with pytest.raises(ValueError, match="cannot be trained"):
        Job(model=QWEN, sequence_length=512, batch=4, expert_quantization="int4")


def test_native_needs_a_quantized_checkpoint():
    with pytest.raises(ValueError, match="needs a quantized checkpoint"):
        frozen_job(expert_quantization="native")
