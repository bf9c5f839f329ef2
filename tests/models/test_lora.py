"""LoRA adapters on pinned experts compute what plain peft computes in one process."""

import copy

import peft
import pytest
import torch
from pydantic import ValidationError
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import CLUSTERS, TOPOLOGY, small
from moe_fragment import Topology, fragment, place_experts
from moe_fragment.backends.deepspeed.pipeline.layer_costs import measure_costs
from moe_fragment.fabric.threads import in_threads
from moe_fragment.models.lora import disable_adapters
from moe_fragment.models.materialize import materialize
from moe_fragment.models.placement import experts_of
from moe_fragment.models.trainable import has_trainable_routers, select_trainable
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import LoraLayout, ModelConfig
from moe_fragment.train.model_builder import build_meta_model

MLP = ["gate_proj", "up_proj", "down_proj"]


def select(model, **fields):
    return select_trainable(model, ModelConfig(pretrained="base", **fields))


def trainable(model):
    return {name for name, parameter in model.named_parameters() if parameter.requires_grad}


def in_peft_layout(adapters, factors):
    return {
        key: tensor
        for adapter in adapters.by_weight.values()
        for key, tensor in adapter.to_peft(factors[adapter.a], factors[adapter.b]).items()
    }


@pytest.mark.parametrize(
    ("family", "lora"),
    [
        ("granitemoe", {"r": 8}),
        ("qwen2_moe", {"r": 3}),  # shared experts, and a rank that grouped matmul cannot align
        ("gpt_oss", {"r": 2}),  # transposed weights with biases
        ("deepseek_v3", {"r": 2, "target_parameters": ["experts.down_proj"]}),
        ("qwen3_moe", {"r": 2, "target_modules": ["q_proj", "gate_proj", "up_proj", "down_proj"]}),
        ("gpt_oss", {"r": 2, "target_modules": MLP}),  # a family whose names peft does not translate
        ("mixtral", {"r": 2, "target_modules": ["v_proj"]}),
        ("nemotron_h", {"r": 2}),  # experts without a gate, between state-space layers
    ],
)
def test_logits_gradients_and_merge_match_peft(family, lora, tmp_path):
    torch.manual_seed(0)
    base = AutoModelForCausalLM.from_config(small(family), attn_implementation="eager").eval()
    for parameter in base.parameters():
        parameter.data = (parameter.data + 0.05 * torch.randn_like(parameter)).bfloat16().float()
    model, weights = copy.deepcopy(base), copy.deepcopy(base.state_dict())
    adapters = select(model, lora=lora)
    factors = {name: 0.03 * torch.randn(shape) for name, shape in adapters.shapes.items()}
    model.load_state_dict(factors, strict=False, assign=True)
    adapters.peft_config.save_pretrained(tmp_path)
    save_file(in_peft_layout(adapters, factors), tmp_path / "adapter_model.safetensors")
    reference = peft.PeftModel.from_pretrained(base, tmp_path, is_trainable=True).eval()
    tokens = torch.randint(0, 64, (len(CLUSTERS), 1, 13))
    placement = place_experts(CLUSTERS, **experts_of(model))
    parts = [copy.deepcopy(model) for _ in CLUSTERS]

    def forward_backward(model, input_ids):
        logits = model(input_ids=input_ids, use_cache=False).logits
        logits.square().mean().backward()
        return logits.detach()

    def run_cluster(fabric):
        part = fragment(parts[fabric.cluster], placement, fabric)
        materialize(part, None, device=torch.device("cpu"), dtype=torch.float32)
        assert part.fragmented.layers[0].module.down_proj.dtype == torch.bfloat16
        return forward_backward(part, tokens[fabric.cluster])

    logits = list(in_threads(Topology.from_dict(TOPOLOGY), run_cluster).values())
    torch.testing.assert_close(logits, [forward_backward(reference, own) for own in tokens])

    gradients = {name: torch.zeros_like(factor) for name, factor in factors.items()}
    for part in parts:
        assert trainable(part) == factors.keys()
        for name, total in gradients.items():
            experts = part.fragmented.expert_ids(name)
            total[... if experts is None else list(experts)] += part.get_parameter(name).grad
    expected = {
        name.replace(".default", ""): reference.get_parameter(name).grad for name in trainable(reference)
    }
    torch.testing.assert_close(in_peft_layout(adapters, gradients), expected, rtol=1e-4, atol=1e-6)

    for name, adapter in adapters.by_weight.items():
        weights[name] = adapter.merge(weights[name], factors[adapter.a], factors[adapter.b])
    torch.testing.assert_close(weights, reference.merge_and_unload().state_dict())


def test_default_targets_are_attention_shared_and_routed_experts():
    model = build_meta_model(small("qwen2_moe", num_hidden_layers=1), "eager")
    adapted = {name.removeprefix("model.layers.0.") for name in select(model, lora={}).by_weight}
    assert adapted == {
        *(f"self_attn.{name}_proj.weight" for name in "qkvo"),
        *(f"mlp.shared_expert.{name}_proj.weight" for name in ("gate", "up", "down")),
        "mlp.shared_expert_gate.weight",
        "mlp.experts.gate_up_proj",
        "mlp.experts.down_proj",
    }
    assert not has_trainable_routers(model)


def ranks(family, layout=None, **lora):
    """Return the rank and scaling of each adapter."""
    model = build_meta_model(small(family), "eager")
    adapters = select_trainable(model, ModelConfig(pretrained="base", lora=lora), layout)
    return {name: (adapters.shapes[one.a][-2], one.scaling) for name, one in adapters.by_weight.items()}


@pytest.mark.parametrize("family", ["qwen3_5_moe_text", "qwen3_moe", "granitemoe", "mixtral", "gemma4_text"])
def test_mlp_targets_name_the_routed_experts_in_every_family(family):
    adapted = ranks(family, target_modules=MLP)
    experts = {name.rpartition(".")[2]: rank for name, rank in adapted.items() if ".experts." in name}
    assert experts == {"gate_up_proj": (32, 2.0), "down_proj": (16, 2.0)}


@pytest.mark.parametrize(
    ("family", "targets"),
    [
        ("qwen2_moe", MLP),
        ("deepseek_v3", [f"experts.{name}" for name in MLP]),
        ("mixtral", ["w1", "w2", "w3"]),
    ],
)
def test_targets_that_peft_translates_keep_their_meaning(family, targets):
    by_peft = ranks(family, LoraLayout(maps_expert_targets=False), target_modules=targets)
    assert ranks(family, target_modules=targets) == by_peft


@pytest.mark.parametrize(
    ("lora", "message"),
    [
        ({"target_modules": MLP, "lora_dropout": 0.1}, "no dropout"),
        ({"target_modules": ["up_proj"]}, "name both"),
    ],
)
def test_named_experts_without_an_adapter_are_reported(lora, message):
    with_shared_experts = select(build_meta_model(small("qwen3_5_moe_text"), "eager"), lora=lora)
    assert message in with_shared_experts.notes[0]
    with pytest.raises(ConfigError, match=message):
        ranks("granitemoe", **lora)


def test_all_linear_selects_the_default_targets():
    assert ranks("qwen2_moe", target_modules="all-linear") == ranks("qwen2_moe")
    with pytest.raises(ValidationError, match="expected `all-linear` or a list"):
        ranks("qwen2_moe", target_modules=".*_proj")


def test_initial_factors_do_not_depend_on_placement():
    adapters = select(build_meta_model(small("mixtral"), "eager"), lora={})
    adapter = adapters.by_weight["model.layers.1.mlp.experts.gate_up_proj"]
    a = adapters.initial_factor(adapter.a, seed=1)
    assert torch.equal(adapters.initial_factor(adapter.a, seed=1, experts=[5, 2]), a[[5, 2]])
    assert not torch.equal(adapters.initial_factor(adapter.a, seed=2), a)
    assert float(a.abs().max()) == pytest.approx(32**-0.5, rel=0.01)
    assert not adapters.initial_factor(adapter.b, seed=1).any()


def test_freeze_patterns_match_whole_name_components():
    model = build_meta_model(small("mixtral", num_hidden_layers=12, tie_word_embeddings=True), "eager")
    everything = trainable(model)
    select(model, freeze=["layers.1", "lm_head", "layers.[23].*.gate"])
    assert everything - trainable(model) == {
        *(name for name in everything if name.startswith("model.layers.1.")),
        "model.embed_tokens.weight",
        "model.layers.2.mlp.gate.weight",
        "model.layers.3.mlp.gate.weight",
    }
    assert has_trainable_routers(model)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"freeze": ["attn"]}, "model.freeze: 'attn' matches no parameter.*self_attn"),
        ({"lora": {"trainable_token_indices": [3, 64]}}, "expected token ids below 64, got 64"),
        ({"freeze": ["*"]}, "nothing would be trained"),
        ({"lora": {"target_modules": ["q_proj", "vproj"]}}, "'vproj' matches nothing.*self_attn.v_proj"),
        ({"lora": {"target_modules": ["query"]}}, "query.*self_attn.q_proj"),
        ({"lora": {"target_modules": ["lm_head"]}}, "'lm_head' matches nothing"),
        ({"lora": {"target_modules": ["q_proj", "gate"]}}, "gate.weight cannot have a LoRA adapter"),
        ({"lora": {"target_parameters": ["w2"]}}, "'w2' matches nothing.*mlp.experts.down_proj"),
    ],
)
def test_bad_targets_are_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        select(build_meta_model(small("mixtral"), "eager"), **fields)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"lora": {}, "pretrained": None}, "requires model.pretrained"),
        ({"lora": {}, "freeze": ["norm"]}, "no effect with model.lora"),
        ({"lora": {"lora_dropout": 0.1}}, "no dropout for routed experts"),
        ({"lora": {}, "router_bias_update_rate": 0.1}, "cannot store router biases"),
    ],
)
def test_contradictory_settings_are_refused(fields, message):
    with pytest.raises(ValidationError, match=message):
        ModelConfig(**{"pretrained": "base", **fields})


def test_measured_pipeline_costs_give_frozen_weights_no_optimizer_state():
    model = AutoModelForCausalLM.from_config(small("mixtral"))
    select(model, freeze=["layers.0"])
    placement = place_experts(CLUSTERS, **experts_of(model))
    _, frozen, trained, *_ = measure_costs(model, {}, placement, 0, width=1, sample=(1, 4))
    assert frozen.state_bytes / trained.state_bytes == pytest.approx(4 / 20)


@torch.no_grad()
def test_disabled_adapters_and_token_rows_give_the_base_model():
    torch.manual_seed(0)
    base = AutoModelForCausalLM.from_config(small("qwen3_moe")).eval()
    model = copy.deepcopy(base)
    select(model, lora={"r": 2, "trainable_token_indices": [3, 5]})
    trained = {name: 0.1 * torch.randn(model.get_parameter(name).shape) for name in sorted(trainable(model))}
    model.load_state_dict(trained, strict=False, assign=True)
    tokens = torch.arange(12)[None]
    placement = place_experts(CLUSTERS, **experts_of(model))
    parts = [copy.deepcopy(model) for _ in CLUSTERS]

    @torch.no_grad()
    def run(fabric):
        part = fragment(parts[fabric.cluster], placement, fabric)
        before = part(tokens).logits
        with disable_adapters(part):
            disabled = part(tokens).logits
        return before, disabled, part(tokens).logits

    for before, disabled, after in in_threads(Topology.from_dict(TOPOLOGY), run).values():
        torch.testing.assert_close(disabled, base(tokens).logits)
        assert not torch.allclose(before, disabled, atol=1e-3)
        assert torch.equal(before, after)
