"""A fleet matches a single process in losses, gradients, gradient norms and router biases.

The table covers every pair of values in its nine columns. Its last rows add combinations of special interest.

Gradient tolerance: at the first and last step, each tensor (each expert separately) has a relative L2 error
of at most 1e-6. On processors with larger rounding error, it may be twice that of a single fp32 process,
up to 3e-6. The reference is fp64, because the fleet's experts round differently from those of transformers in
backward. Where that cap applies, the reference is the fp32 process.

The error of a tensor with very few values, such as a query norm, is a poor sample of that rounding. For these, the
largest relative error of the single process in any layer counts.

With a single token, a router's gradient is proportional to the difference of two numbers, so its rounding error does
not average out, and one sample says little about another. Its tolerance is always 3e-6. Over 60 such gradients, the
median error was 2.4e-7 for both the fleet and one process, and the largest errors were 1.1e-6 and 1.0e-6.

The same tolerance applies to Mamba's per-head parameters, which have four values in a single layer. Over 24 steps, the
median error of `A_log` was 4.1e-7 for the fleet and 3.6e-7 for one process; the largest were 1.6e-6 and 1.7e-6.

A zero gradient (an expert without tokens) must be exactly zero, even if fp64 breaks a routing tie differently.
A gradient that is only rounding noise (its fp64 norm is a millionth of its fp32 norm) may be at most a
millionth of the whole gradient.

Reference gradients are computed at the fleet's weights, which excludes the drift between two Adam runs.
Comparing the losses of all steps covers that drift.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest
import torch

from moe_fragment.fabric import OK
from tests.fleet.harness import Fleets
from tests.fleet.single_process import by_expert, gradients_at, reference
from tests.fleet.training import (
    History,
    Pieces,
    Scenario,
    train,
)

LOSS_TOLERANCE = 1e-5
GRADIENT_TOLERANCE = 1e-6
ROUNDING_CAP = 3e-6
ROUNDING_FACTOR = 2.0
NO_GRADIENT = 1e-6
FEW_VALUES = 16
ROUTER = re.compile(r"\.gate\.weight$")
MAMBA_PER_HEAD = re.compile(r"\.mixer\.(A_log|D|dt_bias)$")
SCORING = re.compile(r"\.self_attn\.[qk]_")
"""Query and key parameters. If a token attends only to itself, their gradients are noise and may be zero."""

Row = tuple[tuple[int, ...], str, str, int, bool, str, str, str, str]
COLUMNS = ("sizes", "zero", "layout", "accumulation", "checkpointing", "padding", "share", "steered", "model")
TABLE: list[Row] = [
    ((1, 1), "zero1", "scattered", 1, False, "", "equal", "", "fragment"),
    ((1, 1), "zero3", "scattered", 2, False, "right", "idle", "starved", "qwen3"),
    ((1, 1), "zero3", "even", 2, True, "left", "equal", "", "mixtral"),
    ((1, 1), "zero3", "uneven", 2, False, "", "unequal", "crowded", "fragment"),
    ((1, 1), "zero3", "scattered", 1, False, "", "one", "starved", "fragment"),
    ((2, 1), "zero3", "even", 1, True, "left", "unequal", "crowded", "qwen3"),
    ((2, 1), "zero1", "uneven", 2, False, "right", "unequal", "crowded", "mixtral"),
    ((2, 1), "zero1", "even", 1, False, "", "one", "", "qwen3"),
    ((2, 1), "zero3", "scattered", 1, True, "left", "idle", "crowded", "mixtral"),
    ((2, 1), "zero1", "even", 2, False, "", "equal", "starved", "fragment"),
    ((2, 1), "zero3", "uneven", 1, True, "", "idle", "", "qwen3"),
    ((2, 2), "zero3", "uneven", 2, True, "", "one", "starved", "mixtral"),
    ((2, 2), "zero1", "even", 1, True, "right", "idle", "", "fragment"),
    ((2, 2), "zero1", "uneven", 1, False, "left", "unequal", "starved", "fragment"),
    ((2, 2), "zero1", "uneven", 1, True, "right", "equal", "crowded", "qwen3"),
    ((2, 2), "zero3", "scattered", 1, False, "", "unequal", "", "mixtral"),
    # The router bias with accumulation and recomputation; three clusters; a cluster without any expert.
    ((2, 1), "zero3", "scattered", 2, True, "right", "unequal", "", "fragment"),
    ((1, 1, 1), "zero1", "thirds", 1, True, "", "unequal", "", "qwen3"),
    ((2, 1), "zero1", "none", 1, True, "", "unequal", "", "mixtral"),
    # Router biases of a transformers model.
    ((2, 1), "zero3", "uneven", 2, True, "", "unequal", "", "glm4"),
    # ZeRO-2, which reduces every micro-batch.
    ((2, 1), "zero2", "scattered", 2, True, "right", "unequal", "", "fragment"),
    ((2, 2), "zero2", "uneven", 1, False, "", "idle", "starved", "qwen3"),
]
COVERED: dict[str, list[object]] = {
    "sizes": [(1, 1), (2, 2), (2, 1)],
    "zero": ["zero1", "zero3"],
    "layout": ["even", "uneven", "scattered"],
    "accumulation": [1, 2],
    "checkpointing": [False, True],
    "padding": ["", "left", "right"],
    "share": ["equal", "unequal", "idle", "one"],
    "steered": ["", "starved", "crowded"],
    "model": ["qwen3", "mixtral", "fragment"],
}
IMPOSSIBLE = {("padding", "left", "share", "one"), ("padding", "right", "share", "one")}
"""Pairs that cannot occur: a single token cannot be padded or overload an expert."""
IMPOSSIBLE |= {("share", "one", "steered", "crowded")}


def scenario_of(row: Row) -> Scenario:
    values = dict(zip(COLUMNS, row, strict=True))
    return Scenario(**{**values, "zero": f"{values['zero']}-fp32"})  # type: ignore[arg-type]


def name_of(row: Row) -> str:
    sizes, zero, layout, accumulation, checkpointing, padding, share, steered, model = row
    words = [
        "+".join(map(str, sizes)),
        zero,
        model,
        layout,
        f"acc{accumulation}",
        "ckpt" * checkpointing,
        padding,
        share,
        steered,
    ]
    return "-".join(filter(None, words))


def test_table_is_a_pairwise_cover() -> None:
    needed = {
        (one, x, other, y)
        for one, other in itertools.combinations(COLUMNS, 2)
        for x in COVERED[one]
        for y in COVERED[other]
    }
    present = {
        (one, row[i], other, row[j])
        for row in TABLE
        for (i, one), (j, other) in itertools.combinations(enumerate(COLUMNS), 2)
    }
    assert needed - present == IMPOSSIBLE


@dataclass(frozen=True, order=True)
class Error:
    """One tensor's gradient error: the fraction of the tolerance used, the relative error and the location."""

    of_allowed: float
    relative: float
    name: str


def worst_gradient(
    actual: Pieces, baseline: Pieces, exact: Pieces, *, experts: bool, single_token: bool = False
) -> Error:
    """Return the largest gradient error relative to the tolerance in the module docstring.

    Args:
        actual: the fleet's gradients.
        baseline: the single-process gradients.
        exact: the single-process gradients in fp64.
        experts: look at experts only, or else at the trunk only.
        single_token: whether the batch has only one token.
    """
    errors = [Error(0.0, 0.0, "")]
    whole = math.sqrt(sum(float(tensor.double().norm()) ** 2 for tensor in exact.values()))
    for name in [name for name in actual if ("#" in name) == experts]:
        expected = baseline[name].double()
        norm, distance = float(expected.norm()), float((actual[name].double() - expected).norm())
        rounding = ROUNDING_FACTOR * float((exact[name] - expected).norm())
        pooled = ROUNDING_FACTOR * norm * rounding_in_any_layer(name, baseline, exact)
        allowed = max(GRADIENT_TOLERANCE * norm, min(max(rounding, pooled), ROUNDING_CAP * norm))
        if (single_token and ROUTER.search(name)) or MAMBA_PER_HEAD.search(name):
            allowed = ROUNDING_CAP * norm
        if not norm or float(exact[name].norm()) <= NO_GRADIENT * norm:
            noise = NO_GRADIENT * whole if norm or SCORING.search(name) else 0.0
            assert distance <= noise, f"{name} has a gradient, alone it has none"
            continue
        if rounding <= ROUNDING_CAP * norm:
            distance = float((actual[name].double() - exact[name]).norm())
        errors.append(Error(distance / allowed, distance / norm, name))
    return max(errors)


def rounding_in_any_layer(name: str, baseline: Pieces, exact: Pieces) -> float:
    """Return the single process's largest relative error for a tiny parameter in any layer, or 0 for other ones."""
    if baseline[name].numel() > FEW_VALUES:
        return 0.0
    kind = re.sub(r"\d+", "", name, count=1)
    errors = [
        float((exact[other] - gradient.double()).norm() / exact[other].norm())
        for other, gradient in baseline.items()
        if re.sub(r"\d+", "", other, count=1) == kind and exact[other].norm() > NO_GRADIENT * gradient.norm()
    ]
    return max(errors, default=0.0)


def merged(histories: list[list[History]], step: int, what: str) -> Pieces:
    """Combine the first cluster's trunk and all clusters' experts into full-model weights or gradients."""
    pieces: Pieces = {}
    for ranks in reversed(histories):
        pieces.update(getattr(ranks[0], what)[step])
    return pieces


def check_agreement(histories: list[list[History]], steps: int) -> History:
    """Assert that all ranks agree with each other, and return the first rank's history."""
    first = histories[0][0]
    assert first.outcomes == [OK] * steps, first.reasons
    for ranks in histories:
        for history in ranks:
            assert history.losses == first.losses
            assert history.norms == first.norms
            assert history.trunk_hashes == first.trunk_hashes, "trunk copies differ between clusters"
            for step, bias in first.biases.items():
                assert bias is None or torch.equal(bias, history.biases[step])
    return first


@pytest.mark.parametrize("row", TABLE, ids=name_of)
def test_matches_single_process(fleets: Fleets, row: Row) -> None:
    """Covers DeepSpeed#4808 and #5066 (experts without tokens under ZeRO-3), #5794 (the last layer is MoE, with
    recomputation), #5259 and #6546 (scale of expert gradients), #8475 and #8613 (norm with experts), transformers#35203
    (accumulation), #37474 and pytorch#36516 (unequal shares and cluster sizes), sglang#38773 (no token at all).
    """
    scenario = scenario_of(row)
    assert_matches_single_process(fleets, scenario, name_of(row))


def assert_matches_single_process(
    fleets: Fleets, scenario: Scenario, name: str, case: Callable[..., History] = train
) -> None:
    """Compare losses, gradients, norms and router biases using the tolerances in the module docstring."""
    last = scenario.steps - 1
    histories = fleets(*scenario.sizes, stages=scenario.stages).run(case, scenario, (0, last))
    fleet = check_agreement(histories, scenario.steps)
    baseline = reference(scenario)

    loss_error = max(abs(one - other) for one, other in zip(fleet.losses, baseline.losses, strict=True))
    norm_error = abs(fleet.norms[0] - baseline.norms[0]) / baseline.norms[0]
    trunk, experts = [], []
    for step in (0, last):
        actual, weights = merged(histories, step, "gradients"), merged(histories, step, "weights")
        squares = (float(gradient.double().square().sum()) for gradient in actual.values())
        assert fleet.norms[step] == pytest.approx(math.sqrt(sum(squares)), rel=1e-5)
        one, exact = (
            by_expert(gradients_at(scenario, weights, fleet.biases[step], step, dtype), actual)
            for dtype in (torch.float32, torch.float64)
        )
        trunk.append(worst_gradient(actual, one, exact, experts=False, single_token=scenario.share == "one"))
        experts.append(worst_gradient(actual, one, exact, experts=True))
    print(f"PARITY {name} loss {loss_error:.1e} norm {norm_error:.1e} {max(trunk)} {max(experts)}")
    assert loss_error <= LOSS_TOLERANCE
    assert norm_error <= GRADIENT_TOLERANCE
    assert max(trunk).of_allowed <= 1.0, max(trunk)
    assert max(experts).of_allowed <= 1.0, max(experts)
    if scenario.model in ("fragment", "latent", "shortcut", "glm4", "nemotron"):
        assert torch.equal(fleet.biases[scenario.steps], baseline.biases[scenario.steps])
        assert fleet.biases[scenario.steps].abs().max() > 0


def test_clip_norm_counts_each_expert_once(fleets: Fleets) -> None:
    """DeepSpeed#8475, #8613: the clip norm is sqrt(trunk^2 + sum of every expert's^2), whoever holds the expert."""
    norms = {}
    for layout in ("even", "scattered", "none"):
        scenario = Scenario(layout=layout, steps=1, clip_norm=0.0)
        histories = fleets(1, 1).run(train, scenario, (0,))
        gradients = merged(histories, 0, "gradients")
        squares = [float(tensor.double().square().sum()) for tensor in gradients.values()]
        norms[layout] = histories[0][0].norms[0]
        assert norms[layout] == pytest.approx(math.sqrt(math.fsum(squares)), rel=1e-6)
    assert max(norms.values()) == pytest.approx(min(norms.values()), rel=1e-6)


@pytest.mark.parametrize("zero", ["zero1-bf16", "zero2-bf16", "zero3-bf16"])
def test_bf16_trains_like_fp32(fleets: Fleets, zero: str) -> None:
    """pytorch#111131: bf16 is sent over gloo as bytes, and trunk replicas stay bit-identical."""
    scenario = Scenario(
        sizes=(2, 1), zero=zero, model="fragment", accumulation=3, checkpointing=True, steps=4
    )
    fleet = check_agreement(fleets(2, 1).run(train, scenario), scenario.steps)
    baseline = reference(replace(scenario, zero="zero1-fp32"))
    errors = [abs(one - other) for one, other in zip(fleet.losses, baseline.losses, strict=True)]
    print(f"BF16 {zero} loss {max(errors):.1e} {fleet.losses[0]:.3f} {fleet.losses[-1]:.3f}")
    assert max(errors) < 0.03
    assert len(set(fleet.trunk_hashes)) == scenario.steps
