"""FragmentMoe's blocks compute what its modules compute, and are used only where nothing has changed those."""

import pytest
import torch

from moe_fragment.compilation.region import set_runner
from moe_fragment.data.batch import Batch
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.attention.sdpa_backends import avoid_cudnn_attention
from moe_fragment.models.loss import micro_batch_losses
from moe_fragment.models.router import router_load, routers
from tests.compiling import compiling
from tests.experts.test_shared_overlap import fragments, step
from tests.models.test_packing import PACKED, UNPACKED
from tests.models.test_regions import CallCounter, assert_close, count_calls, gradients, trainable

BLOCKS = {"dense layer", "attention and router", "shared experts"}


def build(**options):
    """Return a model like those of `init`, with two dense layers and two MoE layers."""
    fields = {"num_hidden_layers": 4, "decoder_sparse_step": 2, "moe_latent_size": 16, "scoring": "sigmoid"}
    return trainable("moe_fragment", router_bias=True, router_z_loss_coef=1e-3, **fields | options)


def test_blocks_keep_the_gradients_and_the_load():
    model = build()
    expected = gradients(model)
    load = router_load(model)
    actual, calls = count_calls(model)
    assert_close(actual, expected)
    assert [calls[name] for name in BLOCKS] == [2, 2, 2]
    assert torch.equal(router_load(model), 2 * load)


def test_a_fragmented_model_runs_in_blocks():
    clusters, models = fragments("fragment", "alone")
    with compiling(models[0]):
        set_runner(counter := CallCounter())
        step(clusters, models)
    assert {"attention and router", "experts", "experts' gradients"} <= counter.calls.keys()


def test_no_module_is_patched():
    model = build()
    with compiling(model):
        recompute_layers(model, "selective")
        assert not [name for name, module in model.named_modules() if "forward" in vars(module)]


@pytest.mark.parametrize("obstacle", ["hook", "packing", "dropout"])
def test_a_layer_that_a_graph_would_change_calls_its_modules(obstacle):
    model = build(attention_dropout=0.5 if obstacle == "dropout" else 0.0)
    if obstacle == "hook":
        for layer in model.model.layers:
            layer.self_attn.o_proj.register_forward_hook(lambda _module, _inputs, output: 2 * output)
    groups = PACKED if obstacle == "packing" else UNPACKED
    expected = gradients(model, groups)
    with compiling(model):
        set_runner(counter := CallCounter())
        assert_close(gradients(model, groups), expected)
    assert not BLOCKS & counter.calls.keys()
    assert {"RMSNorm", "rotary embedding", "MLP activation", "router scores"} <= counter.calls.keys()


@pytest.mark.slow
@pytest.mark.parametrize("level", [False, "selective", True])
def test_one_graph_per_block_serves_other_batches_and_a_lost_cluster(level):
    eager = build()
    model = build()
    if level:
        recompute_layers(model, level)
    with compiling(model) as compiler:
        actual = [gradients(model)]
        compiler.is_warming_up = False
        actual.append(gradients(model, UNPACKED[:2]))
        for router in routers(model):
            router.restrict((0, 2, 3))
        actual.append(gradients(model))
    expected = [gradients(eager), gradients(eager, UNPACKED[:2])]
    for router in routers(eager):
        router.restrict((0, 2, 3))
    expected.append(gradients(eager))
    for pair in zip(actual, expected, strict=True):
        assert_close(*pair)
    assert compiler.report.graphs == dict.fromkeys([*BLOCKS, "RMSNorm", "cross-entropy"], 1)
    assert not compiler.report.eager_calls


@pytest.mark.slow
def test_a_compiled_recomputation_keeps_the_experts_of_the_first_forward():
    tokens = torch.randint(32, (2, 17), generator=torch.Generator().manual_seed(0))
    batch = Batch(tokens[:, :-1], tokens[:, 1:])
    results = []
    for disturbs in (False, True):
        model = build(num_hidden_layers=2)
        recompute_layers(model)
        with compiling(model) as compiler, avoid_cudnn_attention():
            loss = micro_batch_losses(model, batch).total
            if disturbs:
                routers(model)[0].e_score_correction_bias[:2] += 10
            loss.backward()
        assert not compiler.report.eager_calls
        results.append({name: weight.grad for name, weight in model.named_parameters()})
    assert_close(*results)
