"""Partitioning and validation of a cross-cluster pipeline."""

from __future__ import annotations

import pytest

from moe_fragment.backends.deepspeed.pipeline.layer_costs import Cost
from moe_fragment.building.pipeline_partition import ClusterProfile, choose_partition
from moe_fragment.planning.pipeline_partition import link_warmup, step_s, warmup_counts
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import check_model

LAYERS = 6
GB = 1e9


def profile(cluster, seconds=1.0, memory=None, saved=None, head_s=0.0):
    """Build a profile whose layers need 1 GB each, plus 0.1 GB of activations per micro-batch."""
    nothing = Cost(0.0, 0.0, 0.0)
    costs = [nothing, *[Cost(seconds, GB, 0.1 * GB)] * LAYERS, nothing, Cost(head_s, 0.0, 0.0)]
    return ClusterProfile(cluster, costs, memory and memory * GB / 0.9, saved)


def choose(profiles, *overrides):
    recipe = Recipe.load("chain", overrides)
    return choose_partition(
        profiles, recipe, sequence_length=recipe.data.sequence_length, layers=LAYERS, hidden_size=128
    )


@pytest.mark.parametrize(
    ("profiles", "layers"),
    [
        ([profile(0), profile(1), profile(2)], (2, 2, 2)),
        ([profile(0, 3.0), profile(1, 1.5), profile(2)], (1, 2, 3)),
        ([profile(0), profile(1, 100.0), profile(2, 1.5)], None),
        ([profile(0), profile(2, head_s=2.0)], (4, 2)),
        ([profile(0, 0.1, memory=2.5), profile(1), profile(2, 1.5)], (1, 3, 2)),
    ],
    ids=["equal", "by speed", "one at least", "the head counts", "by memory"],
)
def test_layers_follow_speed_and_memory(profiles, layers):
    partition, warning = choose(profiles)
    assert not warning
    assert partition.members == tuple(each.cluster for each in profiles)
    assert partition.layers == layers if layers else partition.layers[1] == 1


def test_no_cluster_starts_inside_a_shortcut():
    recipe = Recipe.load("chain")
    partition, _ = choose_partition(
        [profile(0), profile(1), profile(2)],
        recipe,
        sequence_length=recipe.data.sequence_length,
        layers=LAYERS,
        forbidden={2, 4, 5},
        hidden_size=128,
    )
    assert partition.layers == (1, 2, 3)


@pytest.mark.parametrize(
    ("step", "layers", "message"),
    [
        (3, None, "allows at most 2 stages, got 3"),
        (2, [1, 3, 2], "would start at layer 1, inside the shortcut"),
    ],
)
def test_partition_that_cuts_a_shortcut_is_refused(step, layers, message):
    config = {
        "num_hidden_layers": 6,
        "num_shared_experts": 1,
        "decoder_sparse_step": step,
        "moe_shortcut": step,
    }
    overrides = [f"model.config.{name}={value}" for name, value in config.items()]
    if layers:
        names = Recipe.load("chain").fleet().names
        overrides.append(f"cross_cluster_pipeline.layers={dict(zip(names, layers, strict=True))}")
    recipe = Recipe.load("chain", overrides)
    with pytest.raises(ConfigError, match=message):
        check_model(recipe, recipe.fleet())


def test_a_cluster_has_a_layer_for_each_of_its_stages():
    two = ("topology=two-by-two", "deepspeed=pipeline2-zero1-fp32")
    assert choose([profile(0, 100.0), profile(1)], *two)[0].layers == (2, 4)


def test_layers_stay_where_the_newest_checkpoint_has_them():
    old, new = (5, {"campus": 1, "metro": 1, "spot": 4}), (9, {"campus": 4, "metro": 1, "spot": 1})
    profiles = [profile(0, saved=old), profile(1, saved=new), profile(2)]
    assert choose(profiles)[0].layers == (4, 1, 1)
    assert choose(profiles, "cross_cluster_pipeline.layers={campus: 1, metro: 3, spot: 2}")[0].layers == (
        1,
        3,
        2,
    )
    assert choose(profiles[:2])[0].layers == (3, 3)


def test_absent_cluster_falls_back_to_rank_counts():
    unmeasured = [ClusterProfile(cluster, [], None, None) for cluster in (0, 2)]
    partition, _ = choose(
        unmeasured,
        "cross_cluster_pipeline.layers={campus: 1, metro: 1, spot: 4}",
        "cross_cluster_pipeline.warmup_micro_batches=2",
    )
    assert (partition.layers, partition.behind) == ((3, 3), (3, 0))


def test_warmup_is_limited_by_memory():
    """A micro-batch takes 10 ms; round trips are 4 and 25 ms, transfers 0.5 and 1.8 ms."""
    quick = [profile(cluster, 0.005) for cluster in range(3)]
    assert choose(quick)[0].behind == (2 + 1 + 3, 1 + 3, 0)
    assert choose(quick, "cross_cluster_pipeline.warmup_micro_batches=0")[0].behind == (2, 1, 0)
    assert choose(quick, "train.gradient_accumulation_steps=4")[0].behind == (3, 3, 0)
    tight = [profile(cluster, 0.005, memory=memory) for cluster, memory in enumerate((2.9, 2.9, 2.3))]
    partition, warning = choose(tight)
    assert (partition.layers, partition.behind, warning) == ((2, 2, 2), (3, 2, 0), "")


def test_memory_warning():
    partition, warning = choose([profile(0, memory=1.3), profile(1, memory=2.4), profile(2, memory=1.5)])
    assert partition.behind == (2, 1, 0)
    assert "cluster metro may not fit: they need about 150% of a rank's usable memory" in warning


@pytest.mark.parametrize("stages", [2, 3, 5])
@pytest.mark.parametrize("micro_batches", [1, 2, 3, 16])
def test_the_formula_has_the_bubble_of_equal_stages(stages, micro_batches):
    more = warmup_counts([1] * stages, [0] * (stages - 1))
    assert step_s([(1, 2)] * stages, [0] * (stages - 1), more, micro_batches) == 3 * (
        micro_batches + stages - 1
    )


def test_bandwidth_bound_link_needs_no_extra_warmup():
    assert link_warmup(period_s=0.001, there_s=1.0, back_s=1.0, rtt_s=0.1) == 3
    assert link_warmup(period_s=1.0, there_s=0.0, back_s=0.0, rtt_s=0.0) == 0


@pytest.mark.parametrize(
    ("override", "message"),
    [
        (
            "experts.dispatch_quantization=int8",
            "experts.dispatch_quantization: has no effect .*pipeline.activation_quantization",
        ),
        ("experts.exchange=local", "experts.exchange: has no effect with cross_cluster_pipeline"),
        ("sync.strategy=diloco", "sync.strategy: has no effect with cross_cluster_pipeline"),
        ("placement.policy=replicated", "placement.policy: has no effect with cross_cluster_pipeline"),
        ("train.shares=auto", "train.shares: has no effect with cross_cluster_pipeline"),
        ("train.profile_only=true", "cross_cluster_pipeline: profiling needs the whole model"),
        (
            "cross_cluster_pipeline.layers={campus: 3, metro: 3}",
            "cross_cluster_pipeline.layers.spot: required",
        ),
        (
            "cross_cluster_pipeline.layers={campus: 2, metro: 2, spot: 1, moon: 1}",
            "cross_cluster_pipeline.layers.moon: unknown cluster",
        ),
        (
            "cross_cluster_pipeline.layers={campus: 2, metro: 2, spot: 1}",
            "cross_cluster_pipeline.layers: must add up to the model's 6 decoder layers",
        ),
        (
            "cross_cluster_pipeline.layers={campus: 0, metro: 3, spot: 3}",
            "cross_cluster_pipeline.layers.campus: expected",
        ),
        ("cross_cluster_pipeline.layers=even", "cross_cluster_pipeline.layers: expected"),
        (
            "cross_cluster_pipeline.warmup_micro_batches=-1",
            "cross_cluster_pipeline.warmup_micro_batches: expected",
        ),
        (
            "model.config.num_hidden_layers=2",
            "cross_cluster_pipeline: 3 stages exceed the model's 2 decoder layers",
        ),
        (
            "topology={clusters: [{name: only, processes: 1}]}",
            "cross_cluster_pipeline: expected two clusters or more",
        ),
    ],
)
def test_invalid_settings_are_refused(override, message):
    def check():
        recipe = Recipe.load("chain", [override])
        check_model(recipe, recipe.fleet())

    with pytest.raises(ConfigError, match=message):
        check()
