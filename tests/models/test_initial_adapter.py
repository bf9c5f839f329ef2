"""A stage starts from exactly the adapter that it is given, whichever tool wrote it, or refuses it with the cause."""

import json
import shutil
import tarfile
from pathlib import Path

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file

from moe_fragment.building.initial_adapter import with_adapter_settings
from moe_fragment.export import export
from moe_fragment.run_directory import CheckpointError
from moe_fragment.schema import ConfigError
from moe_fragment.train.model_builder import check_model
from tests.export.serving.exports import TARGETS, publish_base, treat_tokenizer_as_published
from tests.train.published import (
    checkpoint_with_noise,
    finetune,
    finetune_recipe,
    load_plain,
    logits,
    publish,
)
from tests.train.runs import load

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")
SLOW = pytest.mark.slow
WEIGHTS = "adapter_model.safetensors"
EXPERTS = ["experts.gate_up_proj", "experts.down_proj"]
ATTENTION = {"target_modules": ["q_proj", "v_proj"]}
PEFT_CASES = {
    "attention": ("qwen3_moe", ATTENTION | {"lora_dropout": 0.05}),
    "experts": ("qwen3_moe", ATTENTION | {"target_parameters": EXPERTS}),
    "only-down": ("qwen3_moe", {"target_modules": [], "target_parameters": EXPERTS[1:]}),
    "projection-names": ("qwen2_moe", {"target_modules": ["o_proj", "gate_proj", "up_proj", "down_proj"]}),
    "transposed": ("gpt_oss", ATTENTION | {"target_parameters": EXPERTS}),
    "rslora": ("mixtral", ATTENTION | {"target_parameters": EXPERTS, "use_rslora": True}),
    "regex": ("qwen3_moe", {"target_modules": r".*layers\.1\.self_attn\.[qk]_proj"}),
    "one-layer": ("granitemoe", ATTENTION | {"layers_to_transform": [1]}),
    "patterns": (
        "deepseek_v3",
        {
            "target_modules": ["o_proj", "kv_b_proj"],
            "target_parameters": EXPERTS,
            "rank_pattern": {r"layers\.0\.self_attn\.o_proj": 7, "experts.down_proj": 1},
            "alpha_pattern": {"kv_b_proj": 3},
        },
    ),
    "token-rows": ("qwen3_moe", ATTENTION | {"trainable_token_indices": [9, 4]}),
    "multimodal": ("qwen3_5_moe", ATTENTION | {"target_parameters": EXPERTS}),
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return publish(tmp_path_factory.mktemp("base"))


@torch.no_grad()
def save_with_peft(base, out, **fields):
    """Save an adapter with random values, and return peft's model."""
    model = peft.get_peft_model(load_plain(base), peft.LoraConfig(**{"r": 4, "lora_alpha": 12, **fields}))
    torch.manual_seed(2)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.add_(0.05 * torch.randn_like(parameter))
    model.save_pretrained(out, save_embedding_layers=False)
    return model.eval()


def recipe_of(home, base, adapter, **model):
    return load(finetune_recipe(home / "stage", base, adapter=str(adapter), **model))


def export_untrained(home, base, adapter):
    """Return the adapter that a stage exports before its first step."""
    checkpoint_with_noise(recipe_of(home, base, adapter), noise=0.0)
    return export(home / "stage" / "run", home / "stage" / "out", adapter=True).path


def peft_logits(base, adapter):
    return logits(peft.PeftModel.from_pretrained(load_plain(base), adapter).eval())


def assert_same_tensors(adapter, exported):
    torch.testing.assert_close(load_file(exported / WEIGHTS), load_file(adapter / WEIGHTS), rtol=0, atol=0)


def edit_adapter(path, **changes):
    file = path / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case == "experts" else SLOW) for case in PEFT_CASES]
)
def test_an_adapter_of_peft_is_exported_unchanged(tmp_path, case):
    family, fields = PEFT_CASES[case]
    base = publish(tmp_path / "base", family)
    expected = logits(save_with_peft(base, tmp_path / "adapter", **fields))
    assert not torch.allclose(expected, logits(load_plain(base)), atol=1e-2)
    exported = export_untrained(tmp_path, base, tmp_path / "adapter")
    torch.testing.assert_close(peft_logits(base, exported), expected, atol=1e-5, rtol=0)
    if case != "token-rows":  # they are sorted, and the LM head gets the same ones
        assert_same_tensors(tmp_path / "adapter", exported)


@SLOW
@pytest.mark.parametrize(
    ("family", "targets"),
    [
        ("qwen3_moe", "two ranks"),
        ("mixtral", "all"),
        ("granitemoe", "all"),
        ("gpt_oss", "all"),
        ("gpt_oss", "parts of fused layers"),
        ("qwen3_vl_moe", "all"),
    ],
)
def test_our_exports_are_continued_from_every_layout(tmp_path, monkeypatch, family, targets):
    treat_tokenizer_as_published(monkeypatch)
    base = tmp_path / "base"
    publish_base(base, family)
    finetune(tmp_path, base, lora={"r": 4, "lora_alpha": 12, **TARGETS[targets]})
    adapter = export(tmp_path / "run", tmp_path / "adapter", adapter=True).path
    expected = peft_logits(base, adapter)
    assert_same_tensors(adapter, export_untrained(tmp_path, base, adapter))
    for server in ("vllm", "sglang", "llama.cpp"):
        exported = export_untrained(tmp_path / server, base, adapter / server)
        torch.testing.assert_close(peft_logits(base, exported), expected, atol=2e-5, rtol=0)
        assert_same_tensors(adapter / server, exported / server)


def test_an_adapter_of_the_last_release_is_exported_unchanged(tmp_path):
    with tarfile.open(Path(__file__).parents[1] / "released" / "adapter.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    base = tmp_path / "base"
    exported = export_untrained(tmp_path, base, tmp_path / "adapter")
    assert_same_tensors(tmp_path / "adapter", exported)
    torch.testing.assert_close(peft_logits(base, exported), peft_logits(base, tmp_path / "adapter"))


@SLOW
@pytest.mark.parametrize(
    ("family", "path", "names"),
    [
        ("qwen3_moe", "mlp.experts", ("gate_proj", "up_proj", "down_proj")),
        ("mixtral", "block_sparse_moe.experts", ("w1", "w3", "w2")),
    ],
)
def test_separate_adapters_per_expert_of_transformers_4(tmp_path, family, path, names):
    """Expert 0 has no adapter, and expert 1 has its own rank. The expected model adds them to the stored weights."""
    base = publish(tmp_path / "base", family)
    merged = shutil.copytree(base, tmp_path / "merged")
    weights = load_file(base / "model.safetensors")
    factors = {}
    for key, weight in weights.items():
        if f".{path}." in key and f".{path}.0." not in key:
            rank = 3 if f".{path}.1." in key else 2
            a = 0.1 * torch.randn(rank, weight.shape[1])
            b = 0.1 * torch.randn(weight.shape[0], rank)
            weights[key] = weight + 8 / rank**0.5 * b @ a
            module = f"base_model.model.{key.removesuffix('.weight')}"
            factors |= {f"{module}.lora_A.weight": a, f"{module}.lora_B.weight": b}
    save_file(weights, merged / "model.safetensors")
    adapter = tmp_path / "adapter"
    ranks = {r"experts\.1\.\w+": 3}
    peft.LoraConfig(r=2, use_rslora=True, rank_pattern=ranks, target_modules=list(names)).save_pretrained(
        adapter
    )
    torch.save(factors, adapter / "adapter_model.bin")
    exported = export_untrained(tmp_path, base, adapter)
    torch.testing.assert_close(peft_logits(base, exported), logits(load_plain(merged)), atol=2e-5, rtol=0)


@SLOW
@pytest.mark.parametrize("targets", [EXPERTS, EXPERTS[:1]], ids=["by-shape", "square-by-version"])
def test_peft_before_0_19_swapped_the_factors_of_experts(tmp_path, targets):
    base = publish(tmp_path / "base", hidden_size=32, moe_intermediate_size=16)
    adapter = tmp_path / "adapter"
    model = save_with_peft(base, adapter, target_modules=[], target_parameters=targets)
    tensors = load_file(adapter / WEIGHTS)
    experts = model.config.num_experts
    for key in [key for key in tensors if "lora_A" in key]:
        other = key.replace("lora_A", "lora_B")
        a_ERI = tensors[key].unflatten(0, (experts, -1))
        b_ORE = tensors[other].unflatten(1, (-1, experts))
        tensors[key] = b_ORE.permute(2, 1, 0).flatten(0, 1).contiguous()
        tensors[other] = a_ERI.permute(2, 1, 0).flatten(1).contiguous()
    save_file(tensors, adapter / WEIGHTS)
    edit_adapter(adapter, peft_version="0.18.1")
    exported = export_untrained(tmp_path, base, adapter)
    torch.testing.assert_close(peft_logits(base, exported), logits(model), atol=1e-5, rtol=0)


@SLOW
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"use_dora": True}, "uses use_dora"),
        ({"init_lora_weights": "pissa"}, "changes the base weights"),
        ({"modules_to_save": ["lm_head"]}, "also holds lm_head.weight"),
        ({"target_modules": ["q_proj", "lm_head"]}, "adapts lm_head"),
        ({"target_parameters": ["gate.weight"]}, r"adapts model.layers.0.mlp.gate,"),
    ],
)
def test_what_cannot_be_continued_is_refused(tmp_path, base, fields, message):
    save_with_peft(base, tmp_path / "adapter", **ATTENTION | fields)
    recipe = recipe_of(tmp_path, base, tmp_path / "adapter")
    with pytest.raises(ConfigError, match=f"model.adapter: .*{message}.*merge it into its base model"):
        with_adapter_settings(recipe, recipe.model)


def test_damaged_and_foreign_adapters_are_refused(tmp_path, base):
    good = tmp_path / "good"
    save_with_peft(base, good, **ATTENTION)
    tensors = load_file(good / WEIGHTS)
    first = min(tensors)
    damages = {
        "has no adapter_model": lambda path: (path / WEIGHTS).unlink(),
        "cannot be loaded": lambda path: (path / WEIGHTS).write_bytes((good / WEIGHTS).read_bytes()[:-9]),
        "lacks": lambda path: save_file({key: tensors[key] for key in sorted(tensors)[1:]}, path / WEIGHTS),
        "ZeRO-3": lambda path: save_file(tensors | {first: torch.empty(0)}, path / WEIGHTS),
        "of the shapes": lambda path: save_file(tensors | {first: torch.ones(4, 5)}, path / WEIGHTS),
        "has the rank 4": lambda path: edit_adapter(path, r=8),
        "invalid configuration: lora_alpha": lambda path: edit_adapter(path, lora_alpha="high"),
        "peft_type 'IA3'": lambda path: edit_adapter(path, peft_type="IA3"),
    }
    for number, (message, damage) in enumerate(damages.items()):
        path = shutil.copytree(good, tmp_path / str(number))
        damage(path)
        recipe = recipe_of(tmp_path, base, path)
        with pytest.raises(ConfigError, match=f"model.adapter: .*{message}"):
            with_adapter_settings(recipe, recipe.model)
    recipe = recipe_of(tmp_path, base, good, lora={"r": 8})
    with pytest.raises(ConfigError, match=r"model\.lora\.r: is 8, but training continues model\.adapter"):
        with_adapter_settings(recipe, recipe.model)


@SLOW
def test_the_adapter_and_its_base_belong_to_the_run(tmp_path, base):
    finetune(tmp_path, base, lora={"r": 4}, config={"rms_norm_eps": 0.1})
    adapter = export(tmp_path / "run", tmp_path / "adapter", adapter=True).path

    def check(base, adapter):
        recipe = recipe_of(tmp_path, base, adapter)
        return check_model(recipe, recipe.fleet())

    with pytest.raises(ConfigError, match=r"was trained on .* has different weights"):
        check(publish(tmp_path / "other", initializer_range=0.3), adapter)
    assert checkpoint_with_noise(recipe_of(tmp_path, base, adapter)).config.rms_norm_eps == 0.1
    check(base, shutil.copytree(adapter, tmp_path / "moved"))
    tensors = {key: 2 * value for key, value in load_file(adapter / WEIGHTS).items()}
    save_file(tensors, adapter / WEIGHTS)
    with pytest.raises(CheckpointError, match=r"trained with model\.adapter .* has different weights"):
        check(base, adapter)
