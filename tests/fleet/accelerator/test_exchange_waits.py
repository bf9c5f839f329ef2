"""A transfer between clusters makes the training thread wait for the device once, and never in backward."""

from types import SimpleNamespace

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from moe_fragment.experts.expert_parallel import ExpertParallel, ExpertParallelDispatcher
from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.fabric import OK
from moe_fragment.models.activation_checkpointing import checkpoint_options
from moe_fragment.models.fragment import fragment
from moe_fragment.placement import Placement
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS
from moe_fragment.sync.canonical import CanonicalVector, FlatRun
from moe_fragment.sync.sharded.rail_vector import RailVector
from tests.experts.test_cross_cluster import LAYOUTS
from tests.fleet.models import EXPERTS, HIDDEN, build
from tests.simulated_accelerator import trace

pytestmark = pytest.mark.slow

CPU = torch.device("cpu")
MODES = (
    "tokens",
    "tokens-recomputed",
    "quantized",
    "rerouted",
    "rerouted-recomputed",
    "weights",
    "weights-recomputed",
    "expert_parallel",
)


def blocking_waits(events):
    """Return the files that waited, except in the fabric's threads and inside torch's grouped matmul in fp32."""
    return [
        wait.line.partition(":")[0]
        for wait in events.waits
        if "grouped_mm" not in wait.name and not wait.stack[-1].startswith("moe_fragment/fabric/")
    ]


def build_layer(rank, mode, device):
    placement = Placement(clusters=rank.topology.names, num_experts=EXPERTS, layers={0: LAYOUTS["scattered"]})
    rows = DISPATCH_FORMATS["int4_int8" if mode == "quantized" else "none"]
    model = fragment(build("qwen3", num_hidden_layers=1).to(device), placement, rank.fabric, rows=rows)
    path = model.model.layers[0].mlp.experts.dispatcher
    # The process group rejects CPU tensors. With one rank, expert parallelism does not change the results.
    if mode == "expert_parallel" and device != CPU:
        parallel = ExpertParallel(0, [1], control=torch.distributed.new_group(backend="gloo"))
        path.in_cluster = ExpertParallelDispatcher(parallel, path.placement.local, rank.fabric.clock)
    if "weights" in mode:
        alone = SimpleNamespace(rank=lambda: 0, size=lambda: 1)
        model.fragmented.enable_weight_gather((alone, alone))
    return model


def run_layer(rank, mode, device):
    """Return the output and gradients of a router and its experts, and the waits of both passes after a warm-up."""
    model = build_layer(rank, mode, device)
    experts = model.model.layers[0].mlp.experts
    generator = torch.Generator().manual_seed(rank.fabric.cluster)
    hidden = torch.randn(9, HIDDEN, generator=generator).to(device).requires_grad_()
    router = torch.randn(EXPERTS, HIDDEN, generator=generator).to(device).requires_grad_()
    dropper = TokenDropper(2, rank.fabric.cluster)
    dropper.set_thresholds([0.2, 0.2])

    def choose(scores):
        return scores.topk(2).indices

    def layer(hidden):
        scores = (hidden @ router.t()).softmax(-1)
        if "rerouted" in mode:
            ids = experts.dispatcher.reroute_low_value(dropper, choose, scores, scores)
        else:
            ids = choose(scores)
        return experts(hidden, ids, scores.gather(1, ids))

    for _ in range(2):
        with trace() as forward:
            if "recomputed" in mode:
                output = checkpoint(layer, hidden, **checkpoint_options(model))
            else:
                output = layer(hidden)
        with trace() as backward:
            output.square().sum().backward()
    gradients = [tensor.grad for tensor in (hidden, router, *experts.parameters())]
    return [output.detach(), *gradients], blocking_waits(forward), blocking_waits(backward)


def check_layer(rank, mode):
    rank.fabric.begin_step(rank.next_step())
    expected, _, _ = run_layer(rank, mode, CPU)
    actual, forward_waits, backward_waits = run_layer(rank, mode, rank.place.device)
    assert rank.fabric.vote(OK, []).outcome == OK
    torch.testing.assert_close(actual, expected, check_device=False, rtol=0, atol=1e-6)
    return forward_waits, backward_waits


@pytest.mark.parametrize("mode", MODES)
def test_layer_waits_once_in_forward(fleets, mode):
    for ((forward_waits, backward_waits),) in fleets(1, 1, simulated=True).run(check_layer, mode):
        assert forward_waits == ["moe_fragment/codecs/staging.py"]
        assert not backward_waits


def negate_on_gateway(rank):
    vector = RailVector(rank.fabric, CanonicalVector({"one": 40, "other": 60}), [FlatRun(0, 100, 0, 20)])
    flat = torch.arange(120.0).to(rank.place.device)
    with trace() as events:
        vector.distribute(-vector.collect([flat]), [flat])
    return flat.tolist(), blocking_waits(events)


def test_trunk_round_trip_waits_once(fleets):
    for ((values, waits),) in fleets(1, 1, simulated=True).run(negate_on_gateway):
        assert values == [*range(20), *range(-20, -120, -1)]
        assert waits == ["moe_fragment/codecs/staging.py"]
