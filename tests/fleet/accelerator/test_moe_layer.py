"""An MoE layer that sends no tokens computes the CPU's results on an accelerator, without making the host wait."""

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from moe_fragment.experts.replicas import LayerReplicas, ReplicaSpec
from moe_fragment.models.activation_checkpointing import checkpoint_options
from moe_fragment.models.fragment import fragment
from moe_fragment.models.load_balancing import RouterBalance
from moe_fragment.placement import Placement
from tests.experts.test_grouped_mlp import add_lora
from tests.fabric.pair import NAMES, fabrics
from tests.fleet.models import EXPERTS, HIDDEN, build
from tests.simulated_accelerator import trace

pytestmark = pytest.mark.slow


def one_layer(kind, exchange, experts, device, dtype):
    """Return the first cluster's part of a model with LoRA on its experts."""
    size = {"n_routed_experts" if kind == "glm4" else "num_experts": experts}
    model = build(kind, num_hidden_layers=1, **size)
    module = model.model.layers[0].mlp.experts
    add_lora(module, 8)
    model.to(device, dtype)
    whole = {name: stack.detach() for name, stack in module.named_parameters()}
    clusters = 1 if exchange == "one cluster" else 2
    held = [list(range(first, experts, clusters)) for first in range(clusters)]
    fabric = fabrics(clusters)[0]
    fragment(model, Placement(clusters=NAMES[:clusters], num_experts=experts, layers={0: held}), fabric)
    if exchange == "replicas":
        specs = {name: ReplicaSpec.of(name, stack.shape[1:], dtype, "none") for name, stack in whole.items()}
        replicas = LayerReplicas(module, held[1], specs, device=device, parallel=None, clock=fabric.clock)
        for name, stack in whole.items():
            for expert in held[1]:
                replicas.write(name, expert, stack[expert])
        model.fragmented.set_replicas({0: replicas}, {0: dict.fromkeys(held[1], 0)}, complete=True)
    model.fragmented.route_locally(clusters > 1)
    return model, fabric


def run_layer(exchange, experts, device, dtype):
    """Return the results and the trace of the second of two checkpointed passes."""
    model, _ = one_layer("qwen3", exchange, experts, device, dtype)
    block = model.model.layers[0].mlp
    hidden = torch.randn(1, 40, HIDDEN).to(device, dtype).requires_grad_()
    inputs = [hidden, *(parameter for parameter in block.parameters() if parameter.requires_grad)]
    for _ in range(2):
        with trace() as events:
            output = checkpoint(block, hidden, **checkpoint_options(model))
            gradients = torch.autograd.grad(output.square().sum(), inputs)
    statistics = model.fragmented.statistics.drain()
    results = [output, *gradients, statistics.load_LE, statistics.traffic_LC]
    return [result.detach().cpu().double() for result in results], events


def check_layer(rank, exchange, matmuls):
    device = rank.place.device
    actual, _ = run_layer(exchange, EXPERTS, device, torch.float32)
    expected, _ = run_layer(exchange, EXPERTS, torch.device("cpu"), torch.float32)
    for ours, exact in zip(actual, expected, strict=True):
        assert (ours - exact).norm() < 1e-5 * exact.norm()
    # torch's grouped matmul itself waits in other dtypes than bf16.
    _, few = run_layer(exchange, EXPERTS, device, torch.bfloat16)
    _, many = run_layer(exchange, 8 * EXPERTS, device, torch.bfloat16)
    assert not many.waits
    assert len(many.operators) == len(few.operators)
    assert sum(event.name == "_grouped_mm" for event in many.operators) == matmuls


@pytest.mark.parametrize(("exchange", "matmuls"), [("one cluster", 20), ("local", 20), ("replicas", 35)])
def test_layer_matches_the_cpu_without_waits(fleets, exchange, matmuls):
    fleets(1, simulated=True).run(check_layer, exchange, matmuls)


def check_bias_update(rank, kind, exchange):
    biases = []
    for device in (torch.device("cpu"), rank.place.device):
        model, fabric = one_layer(kind, exchange, EXPERTS, device, torch.float32)
        balance = RouterBalance(model, fabric)
        with trace() as events:
            balance.update(torch.arange(EXPERTS).double().unsqueeze(0))
        assert not events.waits
        biases.append(model.model.layers[0].mlp.gate.e_score_correction_bias.cpu())
    assert biases[0].any()
    assert torch.equal(*biases)


@pytest.mark.parametrize("exchange", ["one cluster", "local"])
@pytest.mark.parametrize("kind", ["glm4", "fragment"])
def test_router_bias_update_does_not_wait(fleets, kind, exchange):
    fleets(1, simulated=True).run(check_bias_update, kind, exchange)
