"""Every parallel layout, expert exchange and sync strategy trains on the simulated accelerator as on the CPU."""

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


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_base(tmp_path_factory.mktemp("base"))


def train(rank: Rank, recipe: dict[str, Any]) -> None:
    with run_on(rank, recipe) as run:
        run.train()
        assert {str(weight.device) for weight in run.fleet.backend.module.parameters()} == {rank.place.device}


def losses(fleets: Fleets, recipe: dict[str, Any], *, simulated: bool) -> dict[tuple[str, int], float]:
    """Train, evaluate and save. Return the loss by cluster and step."""
    recipe = {**recipe, "name": "simulated" if simulated else "cpu"}
    if "cross_cluster_pipeline" in recipe:
        del recipe["placement"]
    for cluster in recipe["topology"]["clusters"]:
        cluster["accelerator"] = "h100" if simulated else "cpu"
    loaded = load(recipe)
    stages = 2 if "pipeline2" in recipe["deepspeed"]["config"] else 1
    fleets(*loaded.fleet().sizes, stages=stages, simulated=simulated).run(train, recipe)
    # A retry would hide an error of the device in a background thread.
    assert not {STEP_DISCARDED, STEP_SKIPPED} & set(RunLog(loaded.run_directory).events["kind"])
    return losses_of(Path(recipe["out"]), recipe)


def assert_matches_cpu(fleets: Fleets, recipe: dict[str, Any], *, is_rounded: bool) -> None:
    """`is_rounded` allows for bf16 or quantization, which can amplify a difference in the last bit."""
    actual = losses(fleets, recipe, simulated=True)
    assert actual == pytest.approx(losses(fleets, recipe, simulated=False), abs=2e-2 if is_rounded else 1e-5)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_layout(fleets: Fleets, tmp_path: Path, layout: str) -> None:
    recipe = recipe_for(tmp_path, steps=3, gradient_accumulation_steps=2, eps=1e-5, **LAYOUTS[layout])
    assert_matches_cpu(fleets, recipe, is_rounded=layout.endswith(("bf16", "replicas", "quantized-dispatch")))


@pytest.mark.parametrize(("quantization", "layout"), QUANTIZED)
def test_quantized_experts(
    fleets: Fleets, tmp_path: Path, base: Path, quantization: str, layout: str
) -> None:
    model = {**LORA, "activation_checkpointing": True, "expert_quantization": quantization}
    recipe = finetune_recipe(tmp_path, base, model, steps=3, **LAYOUTS[layout])
    assert_matches_cpu(fleets, recipe, is_rounded=layout.endswith(("bf16", "replicas")))


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_strategy(fleets: Fleets, tmp_path: Path, strategy: str) -> None:
    sync = STRATEGIES[strategy]
    placement = {} if strategy == "mixing" else EVERYWHERE  # gossip does not support replicated experts
    recipe = recipe_for(tmp_path, model="qwen3", steps=5, eps=1e-5, sections={"sync": sync, **placement})
    if load(recipe).sync.is_asynchronous:  # the order of the updates varies between runs
        actual = losses(fleets, recipe, simulated=True)
        assert all(actual[cluster, 5] < actual[cluster, 1] - 0.3 for cluster in ("ada", "bob"))
    else:
        assert_matches_cpu(fleets, recipe, is_rounded="codec" in sync)


def test_no_strategy_is_missing() -> None:
    tested = {sync.get("strategy", strategies.ALL_REDUCE) for sync in STRATEGIES.values()}
    assert tested == set(strategies.STRATEGIES)
