"""Fleets send shortcut experts' tokens early, and match a single process, which computes them in their own layer."""

from dataclasses import replace
from unittest import mock

import pytest
import torch

from moe_fragment.experts.all_to_all import Exchange
from moe_fragment.models.fragment import fragment
from moe_fragment.models.placement import experts_of
from moe_fragment.placement import place_experts
from tests.fleet.models import VOCABULARY, build
from tests.fleet.parity.test_parity import assert_matches_single_process
from tests.fleet.training import Scenario

THREE = Scenario(sizes=(2, 1, 1), model="shortcut", layout="thirds", steps=4)
TWO = Scenario(sizes=(2, 2), model="shortcut", steps=4)
LONG = {"num_hidden_layers": 5, "decoder_sparse_step": 5, "moe_shortcut": 4}
CASES = {
    "zero1": THREE,
    "zero2-idle-rank": replace(TWO, zero="zero2-fp32", share="idle", accumulation=2),
    "zero3": replace(THREE, zero="zero3-fp32", accumulation=2),
    "zero3-recomputed": replace(
        THREE, zero="zero3-fp32", checkpointing=True, accumulation=2, padding="right"
    ),
    "expert-parallel-recomputed": replace(THREE, parallel=((2.0, 1.0), (), ()), checkpointing=True),
    "overlapped": replace(THREE, ahead=True, defer=2, accumulation=3),
    "interleaved-recomputed": replace(THREE, interleave=2, ahead=True, checkpointing=True, accumulation=2),
    "weight-gather": replace(THREE, exchange="weights"),
    "muon": replace(THREE, optimizer="muon"),
    "pipeline": replace(TWO, partition=(3, 4), accumulation=4),
    "tensor-parallel": replace(TWO, tensor=(2, 2), share="equal"),
    "full-width": replace(TWO, options={"moe_latent_size": None}, checkpointing=True),
    "one-layer": replace(TWO, options={"moe_shortcut": 1}),
    "cluster-without-experts": replace(TWO, layout="none", options=LONG),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_matches_single_process(fleets, name):
    assert_matches_single_process(fleets, CASES[name], f"shortcut {name}")


def fragmented(rank, **options):
    model = build("shortcut", **options)
    return fragment(model, place_experts(rank.topology, **experts_of(model), policy="even"), rank.fabric)


def tokens():
    return torch.randint(VOCABULARY, (2, 6), generator=torch.Generator().manual_seed(0))


def record_schedule(rank):
    """Return the layers and the waits for transfers of a forward and a backward pass, in their order."""
    model = fragmented(rank, **LONG)
    events = []

    def record_layer(layer, _inputs, output):
        events.append(layer.self_attn.layer_idx)
        output[0].register_hook(lambda _: events.append(layer.self_attn.layer_idx))

    def record_wait(exchange, wait=Exchange.wait):
        events.append("wait")
        return wait(exchange)

    for layer in model.model.layers:
        layer.register_forward_hook(record_layer)
    rank.fabric.begin_step(rank.next_step())
    with mock.patch.object(Exchange, "wait", record_wait):
        model(tokens(), labels=tokens()).loss.backward()
    return events


def test_two_layers_compute_during_each_transfer(fleets):
    forward = [0, 1, 2, "wait", 3, 4, "wait"]
    backward = [4, 3, "wait", 2, 1, "wait", 0]
    assert fleets(1, 1).run(record_schedule) == [[forward + backward]] * 2


def train_reentrant(rank):
    """Return the embedding's gradient without activation checkpointing, and with the reentrant kind."""
    gradients = []
    for is_reentrant in (False, True):
        model = fragmented(rank)
        if is_reentrant:
            model.activation_checkpointing_enable({"use_reentrant": True})
        rank.fabric.begin_step(rank.next_step())
        model(tokens(), labels=tokens()).loss.backward()
        gradients.append(model.model.embed_tokens.weight.grad)
    return gradients


def test_reentrant_checkpointing_gives_the_same_gradients(fleets):
    for (gradients,) in fleets(1, 1).run(train_reentrant):
        torch.testing.assert_close(*gradients)


def record_hidden_states(rank):
    rank.fabric.begin_step(rank.next_step())
    states = fragmented(rank)(tokens(), output_hidden_states=True).hidden_states
    return [state.detach() for state in states]


def test_recorded_hidden_states_include_the_experts(fleets):
    expected = build("shortcut")(tokens(), output_hidden_states=True).hidden_states
    torch.testing.assert_close(fleets(1, 1).run(record_hidden_states)[0][0], list(expected))
