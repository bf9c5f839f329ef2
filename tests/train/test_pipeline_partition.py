"""Who holds which layers of a chain, and what a recipe with one may say."""

from __future__ import annotations

import pytest

from moe_fragment.backends.deepspeed.pipeline.layer_costs import Cost
from moe_fragment.planning.pipeline_partition import link_warmup, step_s, warmup_counts
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import check_model
from moe_fragment.train.pipeline_partition import Offer, decide

LAYERS = 6
GB = 1e9


def offer(cluster, seconds=1.0, memory=None, saved=None, head_s=0.0):
    """Layers of 1 GB each, which keep a tenth of that for each micro-batch."""
    nothing = Cost(0.0, 0.0, 0.0)
    costs = [nothing, *[Cost(seconds, GB, 0.1 * GB)] * LAYERS, nothing, Cost(head_s, 0.0, 0.0)]
    return Offer(cluster, costs, memory and memory * GB / 0.9, saved)


def cut_of(offers, *overrides):
    return decide(offers, Recipe.load("chain", overrides), layers=LAYERS, hidden_size=128)


@pytest.mark.parametrize(
    ("offers", "layers"),
    [
        ([offer(0), offer(1), offer(2)], (2, 2, 2)),
        ([offer(0, 3.0), offer(1, 1.5), offer(2)], (1, 2, 3)),
        ([offer(0), offer(1, 100.0), offer(2, 1.5)], None),
        ([offer(0), offer(2, head_s=2.0)], (4, 2)),
        ([offer(0, 0.1, memory=2.5), offer(1), offer(2, 1.5)], (1, 3, 2)),
    ],
    ids=["equal", "by speed", "one at least", "the head counts", "by memory"],
)
def test_layers_follow_speed_and_memory(offers, layers):
    cut, warning = cut_of(offers)
    assert not warning
    assert cut.members == tuple(each.cluster for each in offers)
    assert cut.layers == layers if layers else cut.layers[1] == 1


def test_a_cluster_has_a_layer_for_each_of_its_stages():
    two = ("topology=two-by-two", "deepspeed=pipeline2-zero1-fp32")
    assert cut_of([offer(0, 100.0), offer(1)], *two)[0].layers == (2, 4)


def test_layers_stay_where_the_newest_checkpoint_has_them():
    old, new = (5, {"campus": 1, "metro": 1, "spot": 4}), (9, {"campus": 4, "metro": 1, "spot": 1})
    offers = [offer(0, saved=old), offer(1, saved=new), offer(2)]
    assert cut_of(offers)[0].layers == (4, 1, 1)
    assert cut_of(offers, "chain.layers={campus: 1, metro: 3, spot: 2}")[0].layers == (1, 3, 2)
    assert cut_of(offers[:2])[0].layers == (3, 3)


def test_without_one_of_the_clusters_that_a_recipe_names_layers_follow_ranks():
    unmeasured = [Offer(cluster, [], None, None) for cluster in (0, 2)]
    cut, _ = cut_of(
        unmeasured, "chain.layers={campus: 1, metro: 1, spot: 4}", "cross_cluster_pipeline.cover=2"
    )
    assert (cut.layers, cut.behind) == ((3, 3), (3, 0))


def test_links_are_covered_as_far_as_there_is_room():
    """A micro-batch takes 10 ms; round trips are 4 and 25 ms, transfers 0.5 and 1.8 ms."""
    quick = [offer(cluster, 0.005) for cluster in range(3)]
    assert cut_of(quick)[0].behind == (2 + 1 + 3, 1 + 3, 0)
    assert cut_of(quick, "chain.cover=0")[0].behind == (2, 1, 0)
    assert cut_of(quick, "train.accumulation=4")[0].behind == (3, 3, 0)
    tight = [offer(cluster, 0.005, memory=memory) for cluster, memory in enumerate((2.9, 2.9, 2.3))]
    cut, warning = cut_of(tight)
    assert (cut.layers, cut.behind, warning) == ((2, 2, 2), (3, 2, 0), "")


def test_what_does_not_seem_to_fit_is_said():
    cut, warning = cut_of([offer(0, memory=1.3), offer(1, memory=2.4), offer(2, memory=1.5)])
    assert cut.behind == (2, 1, 0)
    assert "may not fit cluster metro: they take about 150% of the memory" in warning


@pytest.mark.parametrize("stages", [2, 3, 5])
@pytest.mark.parametrize("micro_batches", [1, 2, 3, 16])
def test_the_formula_has_the_bubble_of_equal_stages(stages, micro_batches):
    more = warmup_counts([1] * stages, [0] * (stages - 1))
    assert step_s([(1, 2)] * stages, [0] * (stages - 1), more, micro_batches) == 3 * (
        micro_batches + stages - 1
    )


def test_a_link_that_is_slower_than_the_stages_needs_no_more_cover_for_that():
    assert link_warmup(period_s=0.001, there_s=1.0, back_s=1.0, rtt_s=0.1) == 3
    assert link_warmup(period_s=1.0, there_s=0.0, back_s=0.0, rtt_s=0.0) == 0


@pytest.mark.parametrize(
    ("override", "sentence"),
    [
        (
            "experts.rows=half",
            "experts.dispatch_quantization: has no effect .*pipeline.activation_quantization",
        ),
        ("experts.exchange=local", "experts.exchange: has no effect with cross_cluster_pipeline"),
        ("sync.strategy=diloco", "sync.strategy: has no effect with cross_cluster_pipeline"),
        ("placement.policy=replicated", "placement.policy: has no effect with cross_cluster_pipeline"),
        ("train.shares=auto", "train.shares: has no effect with cross_cluster_pipeline"),
        ("train.only_measure=true", "cross_cluster_pipeline: profiling needs the whole model"),
        ("chain.layers={campus: 3, metro: 3}", "cross_cluster_pipeline.layers.spot: required"),
        (
            "chain.layers={campus: 2, metro: 2, spot: 1, moon: 1}",
            "cross_cluster_pipeline.layers.moon: unknown cluster",
        ),
        (
            "chain.layers={campus: 2, metro: 2, spot: 1}",
            "chain.layers: expected the model's 6 decoder layers in all",
        ),
        ("chain.layers={campus: 0, metro: 3, spot: 3}", "cross_cluster_pipeline.layers.campus: expected"),
        ("chain.layers=even", "cross_cluster_pipeline.layers: expected"),
        ("chain.cover=-1", "cross_cluster_pipeline.warmup_micro_batches: expected"),
        (
            "model.config.num_hidden_layers=2",
            "chain: expected a decoder layer for each of the clusters' 3 stages",
        ),
        (
            "topology={clusters: [{name: only, processes: 1}]}",
            "cross_cluster_pipeline: expected two clusters or more",
        ),
    ],
)
def test_what_makes_no_sense_is_refused(override, sentence):
    def check():
        recipe = Recipe.load("chain", [override])
        check_model(recipe, recipe.fleet())

    with pytest.raises(ConfigError, match=sentence):
        check()
