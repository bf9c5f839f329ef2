"""Frozen replicas against the experts module of transformers, for the different weight layouts of stock families."""

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.codecs.weight_quantization import dequantize
from moe_fragment.experts.kernels import run_experts
from moe_fragment.experts.replicas import LayerReplicas, ReplicaSpec
from moe_fragment.fabric import WaitClock
from moe_fragment.models.moe_layers import expert_layers


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
@pytest.mark.parametrize("quantization", ["none", "int8", "int4"])
@pytest.mark.parametrize("family", ["granitemoe", "deepseek_v3", "gpt_oss", "nemotron_h"])
def test_outputs_and_input_gradients_match(family, quantization, device):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(small(family), experts_implementation="eager").to(device)
    layer = expert_layers(model)[0]
    specs = {
        name: ReplicaSpec.of(name, stack.shape[1:], stack.dtype, quantization)
        for name, stack in layer.stacked()
    }
    ids = range(layer.module.num_experts)
    replicas = LayerReplicas(
        layer.module, ids, specs, device=torch.device(device), parallel=None, clock=WaitClock()
    )
    for name, stack in layer.stacked():
        for expert, weight in enumerate(stack.data.normal_(std=0.1)):
            replicas.write(name, expert, payload := specs[name].encode(weight))
            if specs[name].wire is not None:
                weight.copy_(dequantize(payload, specs[name].wire, weight.shape))
    hidden = torch.randn(9, model.config.hidden_size, device=device, requires_grad=True)
    scores = torch.rand(9, len(ids), device=device, requires_grad=True)

    def run(compute):
        weights, selected = scores.topk(2)
        output = compute(hidden, selected, weights)
        return output, torch.autograd.grad(output.square().sum(), [hidden, scores])

    torch.testing.assert_close(
        run(lambda *inputs: run_experts(replicas.module, *inputs)), run(layer.module), rtol=1e-4, atol=1e-5
    )
