"""FragmentMoe whose routed experts read the residual stream early."""

import json

import pytest
import torch
import torch.nn.functional as F

from moe_fragment.backends.deepspeed.pipeline.partition import partition
from moe_fragment.backends.deepspeed.pipeline.stages import StageRange, copy_layer, prune_to_stage, run
from moe_fragment.checkpoint.compatibility import config_mismatch
from moe_fragment.export.model_code import modeling_fragment_moe as exported
from moe_fragment.schema import ConfigError
from tests.models.conftest import TINY, tiny_config

SHORTCUT = {"num_hidden_layers": 8, "decoder_sparse_step": 4, "num_shared_experts": 1, "moe_shortcut": 3}
"""The experts of layers 3 and 7 read the inputs of layers 1 and 5."""


@pytest.mark.parametrize("shortcut", [1, 3, 4])
def test_layer_matches_its_formula(make_model, tokens, shortcut):
    model = make_model(**SHORTCUT | {"moe_shortcut": shortcut}).eval()
    layer = model.model.layers[3]
    attended = []
    layer.self_attn.register_forward_hook(lambda _module, _inputs, output: attended.append(output[0]))
    inputs = model(tokens, output_hidden_states=True).hidden_states
    early = F.rms_norm(inputs[4 - shortcut], (TINY["hidden_size"],), eps=1e-6).flatten(0, 1)
    _, weights, chosen = layer.mlp.gate(early)
    expected = inputs[3] + attended[0]
    expected = expected + layer.mlp.shared_experts(layer.post_attention_layernorm(expected))
    expected = expected + layer.mlp.experts(early, chosen, weights).view_as(expected)
    torch.testing.assert_close(inputs[4], expected)


def test_shortcut_changes_no_initial_weight(make_model):
    plain = make_model(**SHORTCUT | {"moe_shortcut": 0})
    torch.testing.assert_close(make_model(**SHORTCUT).state_dict(), plain.state_dict(), rtol=0, atol=0)


def test_checkpoint_without_the_field_has_no_shortcut():
    plain = tiny_config(**SHORTCUT | {"moe_shortcut": 0}).to_dict()
    saved = json.loads(json.dumps(plain))
    del saved["moe_shortcut"]
    assert config_mismatch(saved, plain) == ""
    assert "moe_shortcut is 0 in the checkpoint, 3" in config_mismatch(
        saved, tiny_config(**SHORTCUT).to_dict()
    )


def test_generation_is_the_same_with_and_without_a_cache(make_model, tokens):
    model = make_model(**SHORTCUT).eval()
    options = {"max_new_tokens": 6, "do_sample": False, "pad_token_id": 0}
    assert torch.equal(model.generate(tokens, **options), model.generate(tokens, use_cache=False, **options))


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_exported_code_can_be_trained_with_activation_checkpointing(make_model, tokens, is_reentrant):
    model = make_model(**SHORTCUT, router_aux_loss_coef=0.0)
    copy = exported.FragmentMoeForCausalLM(tiny_config(**SHORTCUT)).train()
    copy.load_state_dict(model.state_dict())
    copy.activation_checkpointing_enable({"use_reentrant": is_reentrant})
    for each in (model, copy):
        each(tokens, labels=tokens, use_cache=False).loss.backward()
    gradients = [{name: weight.grad for name, weight in each.named_parameters()} for each in (model, copy)]
    torch.testing.assert_close(*gradients)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"moe_shortcut": 5}, r"at most 4 with routed experts in layers \[3, 7\], got 5"),
        ({"decoder_sparse_step": 1, "first_k_dense": 6}, "at most 1 with"),
        ({"moe_shortcut": -1}, "an integer >= 0"),
        ({"moe_shortcut": True}, "an integer >= 0"),
        ({"num_shared_experts": 0}, "needs num_shared_experts"),
    ],
)
def test_invalid_shortcut_is_refused(options, message):
    with pytest.raises(ValueError, match=f"moe_shortcut: .*{message}"):
        tiny_config(**SHORTCUT | options)


@pytest.mark.parametrize("method", ["uniform", "parameters", "type:decoder"])
@pytest.mark.parametrize("stages", [2, 3, 7])
def test_pipeline_stages_keep_shortcuts_whole(make_model, tokens, method, stages):
    bounds = partition(make_model(**SHORTCUT), {"pipeline": {"stages": stages, "partition": method}})
    outputs = tokens
    for number in range(stages):
        model = make_model(**SHORTCUT).eval()
        stage = StageRange.of(bounds, number)
        prune_to_stage(model, stage)
        outputs, _ = run(model, stage, outputs)
    torch.testing.assert_close(outputs, make_model(**SHORTCUT).eval()(tokens).logits)


@pytest.mark.parametrize(
    ("pipeline", "message"),
    [
        ({"stages": 2, "partition": [4, 7]}, "stage 1 would start at layers.3, inside the shortcut"),
        ({"stages": 8}, "at most 7 stages, got 8"),
    ],
)
def test_stage_inside_a_shortcut_is_refused(make_model, pipeline, message):
    with pytest.raises(ConfigError, match=message):
        partition(make_model(**SHORTCUT), {"pipeline": pipeline})


def test_only_a_copy_for_timing_runs_without_the_bypassed_layers(make_model):
    model = make_model(**SHORTCUT)
    hidden = torch.randn(1, 4, TINY["hidden_size"])
    piece, stage = copy_layer(model, 4)
    run(piece, stage, hidden)[0].sum().backward()
    assert piece.model.layers.get_submodule("3").mlp.experts.down_proj.grad.any()
    prune_to_stage(model, stage)
    with pytest.raises(ValueError, match="layer 3 bypass 3 layers"):
        run(model, stage, hidden)
