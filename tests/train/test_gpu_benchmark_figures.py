"""The arithmetic of `benchmarks.gpu`, on made-up measurements."""

import math
from dataclasses import replace

import pytest
from transformers import AutoConfig

from benchmarks.gpu.figures import compute_figures
from benchmarks.gpu.flops import flops_per_token
from benchmarks.gpu.kernels import Kernel, Profile, busy_s, kind_of
from benchmarks.gpu.meter import Timings, inner_micro_batches
from benchmarks.gpu.preparation import Job
from benchmarks.gpu.rows import Side
from benchmarks.gpu.schedule import next_wave
from benchmarks.models.random_checkpoint import GPT_OSS, QWEN, published_config
from moe_fragment import FragmentMoeConfig, Recipe
from moe_fragment.models.shape import shape_of
from moe_fragment.planning.cost_model.parameters import training_flops_per_token
from tests.train.runs import MODELS

MS = 10**6


@pytest.fixture(scope="module")
def job():
    batch = ["train.global_batch_size=16", "train.gradient_accumulation_steps=4", "data.sequence_length=250"]
    return Job(
        side=Side(row="60b", name="ours"),
        recipe=Recipe.load("demo", batch),
        real_micro_batches=16,
        flops_per_token=1e9,
        predicted_tokens_per_s=5000,
        predicted_memory_bytes=1e9,
        needed_bytes=2e9,
    )


def test_the_real_step_follows_from_the_time_of_a_micro_batch(job):
    """Each micro-batch of 1,000 tokens takes 100 ms and computes for 60. The optimizer adds 400 ms."""
    kernels = [Kernel(start * MS, (start + 60) * MS, "nvjet_tst_256x128") for start in (0, 100, 200, 300)]
    kernels.append(Kernel(400 * MS, 800 * MS, "triton_poi_fused_add_0"))
    timings = Timings([0.8, 5.0, 0.8], [0.1, 0.1, 0.1], last_loss=2.0, peak_memory_bytes=7, warnings=[])
    figures = compute_figures(job, [timings], [Profile(kernels, (100 * MS, 300 * MS))], peak_flops=2e13)
    measured = {"micro_batches": 4, "step_s": 0.8, "tokens_per_s": 5000, "mfu": 0.25, "idle": 0.2}
    derived = {"micro_batches": 16, "step_s": 2.0, "tokens_per_s": 8000, "mfu": 0.4, "idle": 0.32}
    assert figures["measured"] == pytest.approx(measured)
    assert figures["derived"] == pytest.approx(derived)
    assert figures["step_overhead_s"] == pytest.approx(0.4)
    kinds = {row["name"]: (row["micro_batch_ms"], row["step_ms"]) for row in figures["profile"]["by_kind"]}
    assert kinds == {"matmul": (60, 0), "compiled elementwise, reduction": (0, 400)}


def test_nothing_is_derived_without_the_time_of_a_micro_batch(job):
    timings = Timings([0.8], [], last_loss=2.0, peak_memory_bytes=7, warnings=[])
    figures = compute_figures(job, [timings], [], peak_flops=2e13)
    assert figures["measured"]["tokens_per_s"] == 5000
    assert figures["derived"] == {"micro_batches": 16} | dict.fromkeys(
        ("step_s", "tokens_per_s", "mfu", "idle")
    )


def test_an_interleaved_micro_batch_begins_at_its_first_part():
    assert inner_micro_batches(range(12), 4) == (3, 9)
    assert inner_micro_batches(range(13), 4) is None
    assert inner_micro_batches(range(2), 2) is None


def test_overlapping_kernels_keep_the_gpu_busy_once():
    spans = [(50, 70), (0, 30), (10, 20), (25, 40)]
    assert busy_s(Kernel(start * MS, end * MS, "") for start, end in spans) == 0.06


def test_a_generated_kernel_is_not_taken_for_the_matmul_in_its_name():
    assert kind_of("triton_poi_fused__grouped_mm_mul_silu_3") == "compiled elementwise, reduction"
    assert kind_of("cutlass::device_kernel<GemmUniversal<GroupProblemShape<...>>>") == "grouped matmul"


def test_a_wave_takes_every_side_that_still_fits(job):
    jobs = [replace(job, needed_bytes=size) for size in (60, 90, 30, math.inf, 20, 10)]
    assert [each.needed_bytes for each in next_wave(jobs, 100)] == [60, 30, 10]
    assert [each.needed_bytes for each in next_wave(jobs[3:], 100)] == [math.inf]


@pytest.mark.slow
@pytest.mark.parametrize("name", [QWEN, GPT_OSS, "latent"])
def test_the_count_of_flops_agrees_with_the_planners(name):
    if name == "latent":
        config = FragmentMoeConfig(**MODELS[name]["config"])
    else:
        config = AutoConfig.for_model(**published_config(name))
    expected = training_flops_per_token(shape_of(config), 2048)
    assert flops_per_token(config, 2048, is_frozen=False) == pytest.approx(expected, rel=0.005)
