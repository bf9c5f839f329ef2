"""`fragment` with models that a script wraps with peft or partly freezes."""

import peft
import pytest
import torch

from moe_fragment.fabric import OK
from moe_fragment.models.fragment import fragment
from moe_fragment.models.loss import Batch, micro_batch_losses
from tests.experts.test_cross_cluster import fragments, tokens_of
from tests.fabric.pair import fabrics, together
from tests.fleet.models import build
from tests.models.test_fragment import placed


def adapt(model, targets=("q_proj", "v_proj")):
    torch.manual_seed(0)
    return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=targets, init_lora_weights=False))


def gradients(model, *clusters):
    model.zero_grad()
    for cluster in clusters:
        micro_batch_losses(model, Batch.of(tokens_of(cluster), 0)).total.backward()
    return {name: value.grad for name, value in model.named_parameters() if value.requires_grad}


def fleet_gradients(clusters, models):
    def work(fabric):
        with fabric.commit_scope(0) as scope:
            result = gradients(models[fabric.cluster], fabric.cluster)
            assert scope.vote().outcome == OK
        return result

    return together(clusters, work)


@pytest.mark.parametrize("kind", ["qwen3", "fragment"])
def test_peft_before_and_after_fragment_match_one_process(kind):
    ada, bob = clusters = fabrics(2)
    models = [fragment(adapt(build(kind)), placed(), ada), adapt(fragment(build(kind), placed(), bob))]
    for cluster, actual in enumerate(fleet_gradients(clusters, models)):
        torch.testing.assert_close(actual, gradients(adapt(build(kind)), cluster))
        for name, _ in models[cluster].named_parameters():
            assert (models[cluster].fragmented.expert_ids(name) is not None) == (".experts." in name)


@pytest.mark.parametrize("targets", ["all-linear", ["q_proj", "down_proj"]])
def test_adapters_on_routed_experts_are_refused(targets):
    fabric = fabrics(2)[0]
    with pytest.raises(ValueError, match="peft wraps the routed experts"):
        fragment(adapt(build("qwen3"), targets), placed(), fabric)
    model = adapt(fragment(build("qwen3"), placed(), fabric), targets)
    with pytest.raises(ValueError, match="peft wraps the routed experts"):
        model(tokens_of(0))


def test_cluster_without_experts_joins_backward_of_a_frozen_trunk():
    clusters, models = fragments("qwen3", "none")
    reference = build("qwen3")
    for model in (reference, *models.values()):
        for name, parameter in model.named_parameters():
            parameter.requires_grad &= ".experts." in name
    torch.testing.assert_close(fleet_gradients(clusters, models)[0], gradients(reference, 0, 1))
