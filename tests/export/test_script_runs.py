"""Export of runs whose model was built by a user's script: fully trained, partly frozen or wrapped by peft."""

from pathlib import Path
from types import SimpleNamespace

import peft
import pytest
import torch
from torch.testing import assert_close
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.building.stage_source import from_run
from moe_fragment.checkpoint.format import Manifest, save
from moe_fragment.export import export
from moe_fragment.models.peft_support import peft_configs, unwrap_peft
from moe_fragment.placement import Placement
from moe_fragment.runtime.model_saving.local_adapter import LocalAdapterCheck
from moe_fragment.schema import ConfigError
from tests.train.published import config_of, load_plain, logits, publish

BASE, RUN, OUT = Path("base"), Path("run"), Path("out")


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@torch.no_grad()
def train(model, buffers=()):
    """Perturb the trainable parameters, checkpoint them as a script's run does, and return the logits."""
    inner = unwrap_peft(model)
    trained = {
        name: value.add_(0.05 * torch.randn_like(value))
        for name, value in inner.named_parameters()
        if value.requires_grad
    }
    manifest = Manifest(
        step=1,
        cluster="ada",
        consumed=1,
        data="",
        placement=Placement(clusters=("ada",), num_experts=1, layers={0: ((0,),)}),
        model=model.config.to_dict(),
        sizes={name: value.numel() for name, value in trained.items()},
        steps={},
        shapes={name: list(value.shape) for name, value in trained.items()},
        sync={"ended": False, "again": False},
        peft=peft_configs(inner, trained),
    )
    tensors = {f"weight|{name}|0": value.flatten() for name, value in trained.items()}
    for name in buffers:
        buffer = inner.get_buffer(name)
        tensors[f"buffer|{name}|0"] = buffer.add_(torch.randn_like(buffer))
    save(RUN / "ada", manifest, tensors, rank=0, gather=lambda value: [value], keep=1)
    (RUN / "ada" / "recipe.yaml").write_text(
        "script: train.py\ntrain: {learning_rate: 0.001}\nsync: {strategy: local_sgd, every: 10, codec: sign}\n"
    )
    return logits(model.eval())


def lora(**options):
    return peft.LoraConfig(**{"r": 2, "target_modules": ["q_proj", "v_proj"], **options})


def test_full_finetune_needs_neither_base_nor_tokenizer():
    model = load_plain(publish(BASE))
    model.config.pad_token_id = 3
    expected = train(model)
    assert export(RUN, OUT).left_out[-1].startswith("the tokenizer")
    assert_close(logits(load_plain(OUT)), expected)
    card = (OUT / "README.md").read_text()
    assert "learning_rate" not in card
    assert "sync.every: 10\n    sync.codec: sign\n" in card
    assert "AutoTokenizer.from_pretrained" not in card
    assert export(RUN, "complete", base=BASE).left_out == []


def test_frozen_parameters_come_from_the_loaded_model():
    model = AutoModelForCausalLM.from_pretrained(publish(BASE), num_experts_per_tok=3, use_cache=False)
    model.model.layers[0].requires_grad_(False)
    expected = train(model)
    exported = export(RUN, OUT)
    assert "frozen parameters come from the base model" in exported.warnings[0]
    assert exported.left_out == []
    assert config_of(OUT)["use_cache"]
    assert_close(logits(load_plain(OUT)), expected)
    for wrong in ("./missing", publish(Path("wider"), hidden_size=64)):
        with pytest.raises(ConfigError, match="unavailable or differs.*--base"):
            export(RUN, "other", base=wrong)


def test_frozen_random_weights_must_be_supplied():
    model = AutoModelForCausalLM.from_config(small("mixtral", vocab_size=264))
    model.save_pretrained(BASE)
    model.lm_head.requires_grad_(False)
    expected = train(model)
    with pytest.raises(ConfigError, match="omit frozen parameters such as lm_head.weight.*--base"):
        export(RUN, OUT)
    export(RUN, OUT, base=BASE)
    assert_close(logits(load_plain(OUT)), expected)


@pytest.mark.parametrize("options", [{}, {"use_rslora": True, "rank_pattern": {"v_proj": 4}}])
def test_merged_model_and_adapter_match_the_peft_model(options):
    expected = train(peft.get_peft_model(load_plain(publish(BASE)), lora(**options), "custom"))
    export(RUN, OUT)
    assert_close(logits(load_plain(OUT)), expected)
    export(RUN, "adapter", adapter=True)
    assert_close(logits(peft.PeftModel.from_pretrained(load_plain(BASE), "adapter")), expected)


def test_inactive_frozen_adapter_is_left_out():
    model = peft.get_peft_model(load_plain(publish(BASE)), lora())
    model.add_adapter("ref", lora(r=4, target_modules=["q_proj", "o_proj"], init_lora_weights=False))
    expected = train(model)
    export(RUN, OUT)
    assert_close(logits(load_plain(OUT)), expected)
    export(RUN, "adapter", adapter=True)
    assert_close(logits(peft.PeftModel.from_pretrained(load_plain(BASE), "adapter")), expected)


@pytest.mark.parametrize(("is_active", "is_trained"), [(True, False), (False, True)])
def test_second_adapter_that_matters_is_refused(is_active, is_trained):
    model = peft.get_peft_model(load_plain(publish(BASE)), lora())
    model.add_adapter("other", lora(init_lora_weights=False))
    if is_active:
        model.base_model.set_adapter(["default", "other"])
    model.set_requires_grad("other", is_trained)
    train(model)
    with pytest.raises(ConfigError, match=r"several adapters \(default and other\)"):
        export(RUN, OUT)


@pytest.mark.parametrize("options", [{"modules_to_save": ["lm_head"]}, {"bias": "all"}])
def test_parameters_trained_beside_the_adapter_are_merged(options):
    expected = train(peft.get_peft_model(load_plain(publish(BASE, attention_bias=True)), lora(**options)))
    with pytest.raises(ConfigError, match="outside its adapter"):
        export(RUN, OUT, adapter=True)
    export(RUN, OUT)
    assert_close(logits(load_plain(OUT)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("beside", ["lm_head", "router biases"])
def test_a_later_stage_keeps_what_was_trained_beside_the_adapter(beside):
    AutoModelForCausalLM.from_config(small("deepseek_v3", vocab_size=264)).save_pretrained(BASE)
    config = lora(target_modules=["o_proj"], modules_to_save=["lm_head"] if beside == "lm_head" else None)
    model = peft.get_peft_model(load_plain(BASE), config)
    biases = [name for name, _ in unwrap_peft(model).named_buffers() if name.endswith("correction_bias")]
    expected = train(model, biases if beside == "router biases" else ())
    source = from_run(str(RUN), OUT)
    assert source.adapter is None
    assert_close(logits(load_plain(Path(source.pretrained))), expected)


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
@pytest.mark.parametrize(
    ("config", "cause"),
    [
        (lora(use_dora=True), "use_dora"),
        (lora(init_lora_weights="pissa"), "changes the base weights"),
        (lora(target_modules=["lm_head"]), "adapter on lm_head"),
        (lora(modules_to_save=["lm_head"]), "tied embeddings"),
        (peft.IA3Config(target_modules=["v_proj"], feedforward_modules=[]), "IA3"),
    ],
)
def test_adapters_that_cannot_be_merged_are_refused(config, cause):
    train(peft.get_peft_model(load_plain(publish(BASE, tie_word_embeddings=True)), config))
    with pytest.raises(ConfigError, match=f"{cause}.*fleet.save_model"):
        export(RUN, OUT)
    assert not OUT.exists()


@pytest.mark.parametrize("is_changed", [False, True])
def test_adapter_that_the_trainer_saved_names_only_its_own_base(is_changed, caplog):
    model = load_plain(publish(BASE))
    if is_changed:
        model = peft.get_peft_model(model, lora(init_lora_weights=False)).merge_and_unload()
    model.fragmented = SimpleNamespace(stacked=tuple, expert_ids=lambda _: None)
    model = peft.get_peft_model(model, lora(modules_to_save=["lm_head"]))
    model.save_pretrained(OUT)
    LocalAdapterCheck(model).check(OUT)
    assert ("4 frozen tensor(s) differ from the base model" in caplog.text) == is_changed
    assert peft.PeftConfig.from_pretrained(OUT).base_model_name_or_path == (None if is_changed else "base")
