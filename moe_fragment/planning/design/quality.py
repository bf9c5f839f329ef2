"""Estimates what a design's experts are worth, so that a faster design can be weighed against a better one."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from moe_fragment.planning.design.architecture import Design

SPARSE_STEPS = (1, 2, 3, 6)
NARROWINGS = (1, 2, 4)
"""Published latent models keep their quality down to a quarter of the width (arXiv:2601.18089)."""
SHORTCUTS = (0, 2, 4)
MIN_MOE_LAYERS = 2
_LEVERAGE_EXPONENT = 0.5
"""With an expansion of R, an MoE is taken to match a dense model that has R to this power times its compute.

arXiv:2507.17702 finds a factor of 7 for a model that activates 3 % of its experts.
"""
_SHARE_BY_STEP = {1: 1.0, 6: 0.95}
"""The share of the gain that remains with experts in every n-th layer, from `benchmarks.architecture.study`."""
_HALVING_COST_BY_WIDTH = {32: 0.35, 512: 0.05}
"""The share of the gain that each halving of the width costs, by the latent width. The first entry is from the same
study. The second is assumed, and is small because published models keep their quality at that width."""
_EXTRA_STEPS_BY_SHORTCUT = {0: 0.0, 4: 0.03}
"""The share of further steps to the same loss. The longer runs of `benchmarks.architecture.extra_steps` need none, but
their seeds are too few to rule out this figure, which is from one run of 6,000 steps."""


def gain_share(design: Design) -> float:
    """Estimate the design's gain over a dense model, relative to that of full-width experts in all layers."""
    step = design.num_layers / design.moe_layers
    halving_cost = _interpolate(_HALVING_COST_BY_WIDTH, design.hidden_size / design.narrowing)
    share_of_width = max(0.0, 1 - halving_cost * math.log2(design.narrowing))
    return _interpolate(_SHARE_BY_STEP, step) * share_of_width


def extra_steps(shortcut: int) -> float:
    """Estimate the share of further steps that a shortcut needs. Beyond the measured ones, it grows in proportion."""
    measured = np.interp(shortcut, [*_EXTRA_STEPS_BY_SHORTCUT], [*_EXTRA_STEPS_BY_SHORTCUT.values()])
    return float(measured) * max(1.0, shortcut / max(_EXTRA_STEPS_BY_SHORTCUT))


def leverage(design: Design) -> float:
    """Estimate how many times the compute a dense model needs to reach the design's loss."""
    of_experts = design.expansion ** (_LEVERAGE_EXPONENT * gain_share(design))
    return float(of_experts) / (1 + extra_steps(design.shortcut))


def _interpolate(table: Mapping[int, float], at: float) -> float:
    return float(np.interp(math.log(at), np.log([*table]), [*table.values()]))
