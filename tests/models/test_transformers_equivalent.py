"""transformers_equivalent: a built-in class gives the same bits and text, also where moe_fragment is not installed."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, PreTrainedModel

from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.modeling import FragmentMoeForCausalLM
from moe_fragment.models.router import routers
from moe_fragment.models.transformers_equivalent import transformers_equivalent
from tests.models.conftest import TINY, MakeModel
from tests.patience import scale_timeout

# A dense MLP or shared experts of width 0 are initialised like any other.
pytestmark = pytest.mark.filterwarnings("ignore:Initializing zero-element tensors is a no-op:UserWarning")

FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "qwen3": ("Qwen3MoeForCausalLM", {"first_k_dense": 1, "attention_bias": True}),
    "qwen3-raw-weights": ("Qwen3MoeForCausalLM", {"norm_topk_prob": False, "tie_word_embeddings": True}),
    "qwen3-few": (
        "Qwen3MoeForCausalLM",
        {"num_hidden_layers": 6, "decoder_sparse_step": 2, "mlp_only_layers": [3]},
    ),
    "qwen2-few": ("Qwen2MoeForCausalLM", {"qk_norm": False, "mlp_only_layers": [1]}),
    "glm4-last": ("Glm4MoeForCausalLM", {"decoder_sparse_step": 2}),
    "hy-first": (
        "HYV3ForCausalLM",
        {"mlp_only_layers": [1], "attention_bias": True, "num_shared_experts": 2},
    ),
    "hy": (
        "HYV3ForCausalLM",
        {
            "num_hidden_layers": 4,
            "decoder_sparse_step": 2,
            "num_shared_experts": 1,
            "router_bias": True,
            "routed_scaling_factor": 2.5,
        },
    ),
    "mixtral": ("MixtralForCausalLM", {"qk_norm": False, "head_dim": 16}),
    "qwen2": ("Qwen2MoeForCausalLM", {"qk_norm": False, "norm_topk_prob": False, "first_k_dense": 1}),
    "qwen2-shared": ("Qwen2MoeForCausalLM", {"qk_norm": False, "num_shared_experts": 2}),
    "glm4-normalized": (
        "Glm4MoeForCausalLM",
        {"num_shared_experts": 2, "router_bias": True, "routed_scaling_factor": 2.5, "first_k_dense": 1},
    ),
    "dots1-groups": (
        "Dots1ForCausalLM",
        {
            "n_group": 4,
            "topk_group": 2,
            "num_experts_per_tok": 3,
            "router_bias": True,
            "attention_bias": True,
        },
    ),
    "dots1-routed-only": ("Dots1ForCausalLM", {"norm_topk_prob": False, "attention_bias": True}),
    "glm4": (
        "Glm4MoeForCausalLM",
        {"qk_norm": False, "num_shared_experts": 1, "router_bias": True, "tie_word_embeddings": True},
    ),
    "glm4-groups": ("Glm4MoeForCausalLM", {"qk_norm": False, "n_group": 2}),
    "glm4-routed-only": ("Glm4MoeForCausalLM", {"qk_norm": False, "rope_theta": 5e5, "head_dim": 12}),
}

# Runs without this package: loads each folder, prints class and greedy continuation, keeps the logits.
PLAIN = """
import json, sys
sys.modules["moe_fragment"] = None
import torch
from transformers import AutoModelForCausalLM
results = []
for folder in sys.argv[1:]:
    model, report = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    model.eval()
    tokens = torch.load(folder + "/tokens.pt")
    with torch.no_grad():
        torch.save(model(tokens).logits, folder + "/logits.pt")
    text = model.generate(tokens, max_new_tokens=12, do_sample=False, pad_token_id=0)
    bad = [key for kind in ("missing_keys", "unexpected_keys", "mismatched_keys") for key in report[kind]]
    results.append({"class": type(model).__name__, "text": text.tolist(), "bad": bad})
print(json.dumps(results))
"""


def options_of(family: str) -> dict[str, Any]:
    options = dict(FAMILIES[family][1])
    if family.startswith(("dots1", "glm4", "hy")):
        options["scoring"] = "sigmoid"
    return options


def as_builtin(model: FragmentMoeForCausalLM) -> PreTrainedModel:
    builtin_config, convert = transformers_equivalent(model.config)
    builtin = AutoModelForCausalLM.from_config(builtin_config).eval()
    builtin.load_state_dict(convert(model.state_dict()), strict=True)
    return builtin


def with_random_bias(model: FragmentMoeForCausalLM) -> FragmentMoeForCausalLM:
    for router in routers(model):
        if router.e_score_correction_bias is not None:
            router.e_score_correction_bias.normal_(std=0.3)
    return model.eval()


@pytest.mark.parametrize("experts", ["eager", "grouped_mm", "batched_mm"])
@pytest.mark.parametrize("family", FAMILIES)
def test_builtin_class_is_bit_identical(
    make_model: MakeModel, tokens: Tensor, family: str, experts: str
) -> None:
    model = with_random_bias(make_model(**options_of(family)))
    builtin = as_builtin(model)
    assert type(builtin).__name__ == FAMILIES[family][0]
    for each in (model, builtin):
        each.set_experts_implementation(experts)
    with torch.no_grad():
        assert torch.equal(model(tokens).logits, builtin(tokens).logits)


def test_converted_models_load_without_moe_fragment(
    make_model: MakeModel, tokens: Tensor, tmp_path: Path
) -> None:
    """Every family through its file: same bits and same text in a process that cannot import this package."""
    models = {name: with_random_bias(make_model(**options_of(name))) for name in FAMILIES}
    for name, model in models.items():
        as_builtin(model).save_pretrained(tmp_path / name)
        torch.save(tokens, tmp_path / name / "tokens.pt")
    command = [sys.executable, "-c", PLAIN, *(str(tmp_path / name) for name in FAMILIES)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=scale_timeout(100), check=False)
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout.splitlines()[-1])
    for (name, model), result in zip(models.items(), results, strict=True):
        assert result["class"] == FAMILIES[name][0]
        assert result["bad"] == [], name
        with torch.no_grad():
            assert torch.equal(torch.load(tmp_path / name / "logits.pt"), model(tokens).logits), name
        text = model.generate(tokens, max_new_tokens=12, do_sample=False, pad_token_id=0)
        assert result["text"] == text.tolist(), name


REFUSED = [
    ({"router_bias": True}, "router_bias with scoring softmax"),
    ({"routed_scaling_factor": 2.0}, "routed_scaling_factor"),
    ({"num_shared_experts": 1}, "num_shared_experts with scoring softmax and qk_norm"),
    ({"qk_norm": False, "attention_bias": True}, "attention_bias with scoring softmax and no qk_norm"),
    ({"scoring": "sigmoid", "qk_norm": False, "attention_bias": True}, "attention_bias with scoring sigmoid"),
    ({"scoring": "sigmoid", "num_experts": 1, "num_experts_per_tok": 1}, "num_experts below 2"),
    ({"moe_latent_size": 8}, "moe_latent_size"),
    ({"scoring": "sigmoid", "num_shared_experts": 1, "moe_shortcut": 1}, "moe_shortcut"),
    ({"scoring": "sigmoid", "mlp_only_layers": [1], "qk_norm": False}, "no qk_norm with scoring sigmoid"),
    ({"scoring": "sigmoid", "mlp_only_layers": [1], "norm_topk_prob": False}, "no norm_topk_prob with"),
    ({"scoring": "sigmoid", "mlp_only_layers": [1], "n_group": 2}, "n_group above 1 with scoring sigmoid"),
    ({"scoring": "sigmoid", "mlp_only_layers": [1]}, "no shared experts with scoring sigmoid"),
    ({"n_group": 2}, "n_group above 1 with scoring softmax"),
    ({"router_bias": True, "num_shared_experts": 1}, "router_bias .*; num_shared_experts"),
]


@pytest.mark.parametrize(("options", "message"), REFUSED)
def test_options_without_equivalent_are_refused_by_name(
    config: Any, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(ValueError, match=f"no built-in transformers class supports .*{message}"):
        transformers_equivalent(config(**options))


def test_everything_is_either_refused_or_equal(tokens: Tensor) -> None:
    """The whole grid of options: no combination slips through that a built-in class computes differently."""
    grid = product(
        ("softmax", "sigmoid"), (False, True), (0, 1), (0, 1), (False, True), (False, True), (1.0, 2.5)
    )
    equal = 0
    for scoring, qk_norm, shared, dense, norm, bias, scale in grid:
        torch.manual_seed(0)
        options = {
            "scoring": scoring,
            "qk_norm": qk_norm,
            "num_shared_experts": shared,
            "first_k_dense": dense,
        }
        more = {"norm_topk_prob": norm, "router_bias": bias, "routed_scaling_factor": scale}
        config = FragmentMoeConfig(**TINY, **options, **more)
        try:
            transformers_equivalent(config)
        except ValueError:
            continue
        model = with_random_bias(FragmentMoeForCausalLM(config))
        with torch.no_grad():
            assert torch.equal(as_builtin(model)(tokens).logits, model(tokens).logits), (options, more)
        equal += 1
    assert equal == 76
