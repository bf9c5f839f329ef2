"""Every parallel layout, expert exchange and sync strategy trains on an accelerator as on the CPU.

Each case runs on the simulated accelerator, and on a GPU if there is one. Clusters share that GPU, with one rank each.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from moe_fragment.observe import STEP_DISCARDED, STEP_SKIPPED, RunLog
from moe_fragment.settings import strategies
from tests.fleet.finetuning import LORA, finetune_recipe, save_base
from tests.fleet.harness import Fleets, Rank
from tests.fleet.sync.test_strategies import STRATEGIES
from tests.train.runs import DEEPSPEED, EVERYWHERE, load, losses_of, recipe_for, run_on

pytestmark = pytest.mark.slow

EXPERT_PARALLEL = {"experts": {"expert_parallel": True}}
TENSOR_PARALLEL = {"zero_optimization": {"stage": 2}, "tensor_parallel": {"autotp_size": 2}}
LAYOUTS: dict[str, dict[str, Any]] = {
    **{path.stem: {"zero": path.stem} for path in sorted(DEEPSPEED.glob("zero*.json"))},
    "expert-parallel": {"sections": EXPERT_PARALLEL},
    "tensor-parallel": {"sections": {"deepspeed": {"clusters": {"ada": TENSOR_PARALLEL}}, **EXPERT_PARALLEL}},
    "cross-cluster-pipeline": {"sections": {"cross_cluster_pipeline": {}}},
    "weight-exchange": {"sections": {"experts": {"exchange": "weights"}}},
    "replicas": {"sections": {"experts": {"exchange": "replicas", "replica_refresh_every": 1}}},
    "local-routing": {"sections": {"experts": {"exchange_every": 2}}},
    "traffic-budget": {"sections": {"experts": {"traffic_budget": "20 kB"}}},
    "quantized-dispatch": {"sections": {"experts": {"dispatch_quantization": "int4_int8"}}},
    "overlap": {
        "sections": {
            "experts": {"interleave": 2, "overlap_forward_backward": True, "delay_wgrad": 1},
            "sync": {"overlap_grad_reduce": True},
        }
    },
    "overlapped-pipeline": {
        "zero": "pipeline2-zero1-fp32",
        "sizes": (2, 2),
        "sections": {"sync": {"overlap_grad_reduce": True, "codec": "bf16"}},
    },
    "muon": {"optimizer": "muon"},
    "pipeline": {"zero": "pipeline2-zero1-fp32", "sizes": (2, 2)},
}
QUANTIZED = [
    ("int8", "zero1-bf16"),
    *(("int4", name) for name in ("zero3-fp32", "expert-parallel", "replicas", "cross-cluster-pipeline")),
]
NEED_TWO_RANKS = ("expert-parallel", "tensor-parallel", "overlapped-pipeline", "pipeline")


@pytest.fixture(params=["simulated", pytest.param("gpu", marks=pytest.mark.gpu)])
def device(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_base(tmp_path_factory.mktemp("base"))


def train(rank: Rank, recipe: dict[str, Any]) -> None:
    with run_on(rank, recipe) as run:
        run.train()
        assert {str(weight.device) for weight in run.fleet.backend.module.parameters()} == {rank.place.device}


def recipe_options(layout: str, device: str) -> dict[str, Any]:
    if device == "simulated":
        return LAYOUTS[layout]
    if layout in NEED_TWO_RANKS:
        pytest.skip("NCCL refuses two ranks on one GPU")
    return {**LAYOUTS[layout], "sizes": (1, 1)}


def losses(fleets: Fleets, recipe: dict[str, Any], device: str) -> dict[tuple[str, int], float]:
    """Train, evaluate and save. Return the loss by cluster and step."""
    recipe = {**recipe, "name": device}
    if "cross_cluster_pipeline" in recipe:
        del recipe["placement"]
    for cluster in recipe["topology"]["clusters"]:
        cluster["accelerator"] = "cpu" if device == "cpu" else "h100"
    loaded = load(recipe)
    stages = 2 if "pipeline2" in recipe["deepspeed"]["config"] else 1
    fleet = fleets(*loaded.fleet().sizes, stages=stages, simulated=device == "simulated", gpu=device == "gpu")
    fleet.run(train, recipe)
    # A retry would hide an error of the device in a background thread.
    assert not {STEP_DISCARDED, STEP_SKIPPED} & set(RunLog(loaded.run_directory).events["kind"])
    return losses_of(Path(recipe["out"]), recipe)


def assert_matches_cpu(fleets: Fleets, recipe: dict[str, Any], device: str, *, is_rounded: bool) -> None:
    """`is_rounded` allows for bf16 or quantization, which can amplify a difference in the last bit."""
    actual = losses(fleets, recipe, device)
    assert actual == pytest.approx(losses(fleets, recipe, "cpu"), abs=2e-2 if is_rounded else 1e-5)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_layout(fleets: Fleets, tmp_path: Path, device: str, layout: str) -> None:
    options = recipe_options(layout, device)
    recipe = recipe_for(tmp_path, steps=3, gradient_accumulation_steps=2, eps=1e-5, **options)
    is_rounded = layout.endswith(("bf16", "replicas", "quantized-dispatch"))
    assert_matches_cpu(fleets, recipe, device, is_rounded=is_rounded)


@pytest.mark.parametrize(("quantization", "layout"), QUANTIZED)
def test_quantized_experts(
    fleets: Fleets, tmp_path: Path, base: Path, device: str, quantization: str, layout: str
) -> None:
    model = {**LORA, "activation_checkpointing": True, "expert_quantization": quantization}
    recipe = finetune_recipe(tmp_path, base, model, steps=3, **recipe_options(layout, device))
    assert_matches_cpu(fleets, recipe, device, is_rounded=layout.endswith(("bf16", "replicas")))


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_strategy(fleets: Fleets, tmp_path: Path, device: str, strategy: str) -> None:
    sync = STRATEGIES[strategy]
    placement = {} if strategy == "mixing" else EVERYWHERE  # gossip does not support replicated experts
    options = recipe_options("zero1-fp32", device)
    sections = {"sync": sync, **placement}
    recipe = recipe_for(tmp_path, model="qwen3", steps=5, eps=1e-5, sections=sections, **options)
    if load(recipe).sync.is_asynchronous:  # the order of the updates varies between runs
        actual = losses(fleets, recipe, device)
        assert all(actual[cluster, 5] < actual[cluster, 1] - 0.3 for cluster in ("ada", "bob"))
    else:
        assert_matches_cpu(fleets, recipe, device, is_rounded="codec" in sync)


def test_no_strategy_is_missing() -> None:
    tested = {sync.get("strategy", strategies.ALL_REDUCE) for sync in STRATEGIES.values()}
    assert tested == set(strategies.STRATEGIES)
