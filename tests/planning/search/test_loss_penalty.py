"""Tests the loss penalty against the published tables."""

from __future__ import annotations

import pandas as pd
import pytest

from benchmarks.architecture import screening
from benchmarks.architecture.recipes import STEPS
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.design.architecture import Design
from moe_fragment.planning.search.loss_penalty import (
    EVERY_EXPONENT,
    UNKNOWN_FACTOR,
    penalty,
    replicas_penalty,
)
from tests.planning.search.fleets import job
from tests.planning.test_frozen_replicas import frozen_experts

LOSSES = {  # Scaling laws for DiLoCo (arXiv:2503.09799), table 4: data parallel, and 2, 4, 8 replicas with H = 30
    35e6: (3.485, 3.508, 3.554, 3.621),
    90e6: (3.167, 3.182, 3.213, 3.265),
    180e6: (2.950, 2.957, 2.981, 3.019),
    335e6: (2.784, 2.788, 2.808, 2.841),
    550e6: (2.653, 2.657, 2.673, 2.698),
    1.3e9: (2.460, 2.464, 2.472, 2.493),
    2.4e9: (2.326, 2.323, 2.332, 2.351),
}
LATER = {
    4e9: (2.224, 2.220, 2.230),
    10e9: (2.090, 2.086, 2.096),
}  # of the same table, 2 and 4 replicas; not in the fit


@pytest.mark.parametrize("size", [*LOSSES, *LATER])
def test_replica_penalty_matches_published_losses(size: float) -> None:
    alone, *diloco_losses = (LOSSES | LATER)[size]
    for replicas, loss in zip((2, 4, 8), diloco_losses, strict=False):
        assert replicas_penalty(size, replicas) == pytest.approx(max(1.0, loss / alone), abs=0.008), replicas


def test_penalty_grows_with_replicas() -> None:
    for size in (1e7, 1e9, 1e12):
        result = [replicas_penalty(size, replicas) for replicas in range(1, 65)]
        assert result == sorted(result)
        assert result[0] == 1.0


def test_interval_penalty_matches_published_losses() -> None:
    """arXiv:2501.18512, table 5: losses with H = 30 and H = 100, 35M to 1B."""
    pairs = [(3.53, 3.56), (3.21, 3.22), (2.98, 3.00), (2.81, 2.83), (2.67, 2.69), (2.48, 2.50)]
    for at_30, at_100 in pairs:
        ratio = (100 / 30) ** EVERY_EXPONENT
        assert ratio == pytest.approx(at_100 / at_30, abs=0.004)


def candidate(**changes: object) -> Candidate:
    given = {
        "strategy": "diloco",
        "batches": (8, 8),
        "pinned": (0, 0),
        "replicated": 16,
        "exchange": "local",
        "every": 30,
    }
    return Candidate(**(given | changes))  # type: ignore[arg-type]


def test_synchronous_training_has_no_penalty() -> None:
    assert penalty(job(), candidate(strategy="allreduce", every=1)).tokens_factor == 1.0
    assert penalty(job(), candidate(batches=(16,), pinned=(16,), replicated=0)).tokens_factor == 1.0


@pytest.mark.parametrize(
    ("codec", "expected"), [("int8", ""), ("8.25-bit", ""), ("int4", "with quantized gradients")]
)
def test_gradients_of_eight_bits_count_as_measured(codec: str, expected: str) -> None:
    assert penalty(job(), candidate(strategy="allreduce", every=1, codec=codec)).not_measured == expected


def test_unpublished_penalty_doubles_the_tokens() -> None:
    known = penalty(job(), candidate())
    unknown = penalty(job(), candidate(strategy="local_sgd"))
    assert not known.unknown
    assert unknown.unknown
    assert unknown.relative == known.relative
    assert unknown.tokens_factor == pytest.approx(UNKNOWN_FACTOR * known.tokens_factor)


@pytest.mark.parametrize(
    ("size", "clusters", "steps", "measured"),
    [
        (4.28e6, 4, 2000, 0.21),  # benchmarks.architecture.study at commit ab31bba4
        (2e6, 4, 600, 0.145),  # the model of the pre-training tutorial
        (20e9, 8, 19 * 30, 0.166),  # arXiv:2606.22768, for a dense model of 1.5B
        (20e9, 8, 38 * 30, 0.09),
        (20e9, 8, 190 * 30, 0.022),
    ],
)
def test_few_outer_steps_cost_what_was_measured(
    size: float, clusters: int, steps: int, measured: float
) -> None:
    run = job(model=Design.of_size(size).shape, tokens=steps * 256 * 2048)
    predicted = penalty(run, candidate(batches=(8,) * clusters, pinned=(0,) * clusters)).relative
    assert 0.8 * measured <= predicted <= 2 * measured
    assert predicted >= measured or size > 1e9, "our own measurements are covered"


def test_penalty_covers_the_screened_local_steps() -> None:
    losses = pd.read_csv(screening.RECORDED).query("optimizer == 'muon' and rate_factor == 2")
    losses = losses.set_index("method")["loss"]
    run = job(model=screening.DESIGN.shape, tokens=STEPS * 256 * 2048)
    local_steps = losses.filter(like="diloco")
    assert len(local_steps) > 5
    for method, loss in local_steps.items():
        every = screening.parse_method(method).every
        predicted = penalty(run, candidate(batches=(8,) * 4, pinned=(0,) * 4, every=every)).relative
        assert predicted >= loss / losses[screening.EXACT] - 1, method


def test_law_is_only_a_lower_bound_below_its_smallest_model() -> None:
    small = penalty(job(model=Design.of_size(50e6).shape), candidate())
    large = penalty(job(model=Design.of_size(1e9).shape), candidate())
    assert small.describe().startswith("at least")
    assert not large.unknown
    assert small.tokens_factor > UNKNOWN_FACTOR * large.tokens_factor


@pytest.mark.parametrize(
    ("exchange", "sites", "pretrained", "measured"),
    [
        ("local", 2, False, 0.055),
        ("local", 4, False, 0.055),
        ("local", 2, True, 0.102),
        ("replicas", 2, False, 0.025),
        ("replicas", 4, False, 0.043),
        ("replicas", 2, True, 0.0056),
        ("tokens", 4, True, 0.0),
    ],
)
def test_exchange_modes_cost_their_measured_loss(
    exchange: str, sites: int, pretrained: bool, measured: float
) -> None:
    pinned = {"batches": (8,) * sites, "pinned": (16 // sites,) * sites, "replicated": 0}
    config = candidate(strategy="allreduce", exchange=exchange, **pinned)
    result = penalty(job(is_pretrained=pretrained, replica_quantization="none"), config)
    assert result.relative == pytest.approx(measured, abs=1e-4)
    assert not result.unknown


@pytest.mark.parametrize(("every", "measured"), [(2, 2.41 / 4.58), (10, 3.97 / 4.58)])
def test_periodic_masking_matches_the_travel_sweep(every: int, measured: float) -> None:
    """`measured` is the loss increase relative to that of local routing."""
    pinned = {"strategy": "allreduce", "pinned": (8, 8), "replicated": 0}
    periodic = penalty(job(), candidate(exchange="tokens", exchange_every=every, **pinned))
    assert periodic.relative / penalty(job(), candidate(**pinned)).relative == pytest.approx(
        measured, abs=0.04
    )


def test_replicas_of_frozen_experts_cost_only_their_quantization() -> None:
    config = candidate(strategy="allreduce", exchange="replicas", pinned=(8, 8), replicated=0)
    costs = [
        penalty(frozen_experts(replica_quantization=name), config).relative
        for name in ("none", "int8", "int4")
    ]
    assert costs == pytest.approx([0, 0.0011, 0.0057], abs=1e-4)


def test_rarer_syncs_cost_more() -> None:
    result = [penalty(job(), candidate(every=every)).relative for every in (10, 30, 100, 300)]
    assert result[0] == result[1] < result[2] < result[3]
