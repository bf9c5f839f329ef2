"""Loading with `model.expert_quantization`: its memory and bytes, and the settings that are refused."""

import hashlib
import shutil

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from moe_fragment.backends.deepspeed.pipeline.layer_costs import measure_costs
from moe_fragment.building.base_model import check_same_base, open_base
from moe_fragment.building.checks import check_buildable
from moe_fragment.building.models import build_deferred_model
from moe_fragment.building.spec import ModelSpec
from moe_fragment.models.materialize import materialize
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.placement import experts_of
from moe_fragment.models.trainable import select_trainable
from moe_fragment.placement import place_experts
from moe_fragment.run_directory import UPLOADED_MANIFEST
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.model import ModelConfig
from moe_fragment.settings.recipe import Recipe
from tests.building.test_base_model import check
from tests.train.published import edit_config, edit_tensors, finetune, finetune_recipe, publish
from tests.train.runs import load

SIZES = {
    "qwen3_moe": {"num_experts": 32, "moe_intermediate_size": 64},
    "granitemoe": {"num_local_experts": 32, "intermediate_size": 64},
    "gpt_oss": {"num_local_experts": 32, "intermediate_size": 64},
}
"""Families that store one tensor per expert, a stack under another name, and a transposed stack."""
DOWN_WEIGHTS = 32 * 32 * 64
"""The size of a layer's smaller projection, which is a third of the layer's expert weights."""
QLORA = {"lora": {}, "expert_quantization": "int4"}


class LargestAllocation(TorchDispatchMode):
    size_bytes = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if isinstance(tensor, torch.Tensor) and not tensor.is_meta:
                self.size_bytes = max(self.size_bytes, tensor.untyped_storage().nbytes())
        return result


@pytest.fixture
def base(tmp_path):
    return publish(tmp_path / "base")


def deferred(base, quantization):
    settings = ModelConfig(
        pretrained=str(base), attention="eager", freeze=["experts"], expert_quantization=quantization
    )
    model, weights = build_deferred_model(settings, None)
    select_trainable(model, settings)
    return model, weights


@pytest.mark.parametrize("family", SIZES)
def test_loading_never_allocates_an_unquantized_stack(tmp_path, family):
    model, weights = deferred(publish(tmp_path, family, torch.bfloat16, **SIZES[family]), "int4")
    assert all(parameter.is_meta for parameter in model.parameters())
    with LargestAllocation() as largest:
        materialize(model, weights, device=torch.device("cpu"), dtype=torch.bfloat16)
    assert largest.size_bytes == 0.625 * 2 * DOWN_WEIGHTS  # the payloads of the larger projection
    assert all(tensor.ndim < 3 for tensor in model.state_dict().values())
    for layer in expert_layers(model):
        held_bytes = sum(weight.payloads.untyped_storage().nbytes() for _, weight in layer.quantized())
        assert held_bytes == 0.625 * 3 * DOWN_WEIGHTS


@pytest.mark.slow
@pytest.mark.parametrize(("shares", "fraction"), [(None, 1.0), ([3, 1], 0.75)])
def test_pipeline_is_profiled_with_quantized_experts(tmp_path, shares, fraction):
    base = publish(tmp_path, **SIZES["qwen3_moe"])

    def measure(quantization):
        model, weights = deferred(base, quantization)
        placement = place_experts(["ada"], **experts_of(model))
        with LargestAllocation() as largest:
            costs = measure_costs(
                model, {}, placement, 0, weights=weights, width=2, sample=(1, 2), expert_shares=shares
            )
        return costs[1].state_bytes, largest.size_bytes

    plain_bytes, plain_largest = measure("none")
    quantized_bytes, quantized_largest = measure("int4")
    assert plain_bytes - quantized_bytes == fraction * (4 - 0.625) * 3 * DOWN_WEIGHTS
    assert quantized_largest < 2 * DOWN_WEIGHTS < plain_largest


@pytest.mark.parametrize(
    ("quantization", "digest"), [("int8", "faa7d9500b5443e5"), ("int4", "3ae67607d487e917")]
)
def test_bytes_are_the_same_on_every_machine_and_in_every_release(base, quantization, digest):
    """Checkpoints omit frozen weights, so another rounding would silently change the model of a stored run."""
    values = (torch.arange(32 * 24) ** 3 % 2003 - 1001) / 4096
    edit_tensors(base, {"model.layers.1.mlp.experts.5.down_proj.weight": values.view(32, 24)})
    _, weights = deferred(base, quantization)
    payloads = weights.read("model.layers.1.mlp.experts.down_proj", [5])
    assert hashlib.sha256(payloads.numpy().tobytes()).hexdigest()[:16] == digest


@pytest.mark.parametrize(
    ("model", "message"),
    [
        ({"expert_quantization": "int4"}, "cannot be trained; set `model.lora: {}`"),
        ({"expert_quantization": "int8", "freeze": ["down_proj"]}, "does not cover .*experts.gate_up_proj"),
        ({"expert_quantization": "native", "lora": {}}, "are not quantized; use int8 or int4"),
        ({"expert_quantization": "nf4", "lora": {}}, "int4"),
    ],
)
def test_unusable_setting_is_refused_early(base, tmp_path, model, message):
    with pytest.raises(ConfigError, match=f"model.expert_quantization: .*{message}"):
        check(tmp_path, base, **model)


def test_native_is_refused_if_the_checkpoints_quantization_skips_the_experts(base, tmp_path):
    edit_config(base, quantization_config={"quant_method": "fp8"})
    with pytest.raises(ConfigError, match="routed experts of .* are not quantized"):
        check(tmp_path, base, lora={}, expert_quantization="native")


@pytest.mark.parametrize("experts", [{"exchange": "weights"}, {"replica_quantization": "int4"}])
def test_recipes_and_scripts_refuse_the_same_combinations(base, tmp_path, experts):
    recipe = finetune_recipe(tmp_path, base, **QLORA) | {"experts": experts}
    message = f"experts.{next(iter(experts))}: .* with model.expert_quantization, because"
    with pytest.raises(ConfigError, match=message):
        load(recipe)
    config = FleetConfig.from_dict({key: recipe[key] for key in ("name", "out", "topology", "experts")})
    with pytest.raises(ConfigError, match=message):
        check_buildable(config, ModelSpec(ModelConfig(**recipe["model"])), config.fleet())


@pytest.mark.parametrize(("before", "after"), [("none", "int4"), ("int4", "int8"), ("int8", "none")])
def test_resume_requires_the_same_quantization(base, tmp_path, before, after):
    finetune(tmp_path, base, lora={}, expert_quantization=before)
    check(tmp_path, base, lora={}, expert_quantization=before)
    with pytest.raises(ConfigError, match=f"model.expert_quantization {before}, but the recipe has {after}"):
        check(tmp_path, base, lora={}, expert_quantization=after)


def test_refusal_on_an_empty_disk_names_the_bucket(base, tmp_path):
    finetune(tmp_path, base, **QLORA)
    (checkpoint,) = tmp_path.glob("run/*/checkpoints/step-*")
    shutil.move(checkpoint, checkpoint.parents[1] / UPLOADED_MANIFEST)
    fields = finetune_recipe(tmp_path, base, lora={})
    fields["train"]["remote_storage"] = str(tmp_path / "bucket")
    recipe = load(fields)
    with pytest.raises(ConfigError, match=r"^step \d+ of run run in \S+/bucket: this checkpoint was trained"):
        check_same_base(recipe, recipe.model, open_base(recipe, recipe.model))


def test_fingerprint_changes_only_if_experts_are_quantized():
    def fingerprint(quantization):
        settings = {
            "name": "run",
            "topology": {"clusters": [{"name": "ada", "processes": 1}]},
            "model": {"pretrained": "base", "lora": {}, "expert_quantization": quantization},
            "train": {"steps": 1, "global_batch_size": 1},
            "deepspeed": {"config": {"zero_optimization": {"stage": 1}}},
        }
        return Recipe.from_dict(settings).fingerprint()

    assert (
        fingerprint("none") == "f2589ace09bbd413/c631b800d980a67f"
    )  # as in the releases without this setting
    assert len({fingerprint(name) for name in ("none", "int8", "int4", "native")}) == 4
