"""Finds steps whose loss or gradient norm is far outside the recent range, for `train.skip_spikes`.

The range comes from quantiles of all recent steps, including the skipped ones. A burst of bad batches therefore hardly
widens it, whereas a lasting change is accepted once it fills a quarter of the window.

All clusters must decide alike. The inputs come from the vote, and the history is a part of the `Progress`.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from moe_fragment.checkpoint.progress import Progress

WINDOW_STEPS = 128
_MIN_STEPS = 32
_DEVIATIONS = 6.0
"""As in OLMo-core's skip-step optimizers."""
_QUARTILE_DEVIATIONS = 0.6745
"""The distance from the median to the upper quartile of a normal distribution."""
_MIN_LOSS_FACTOR = 1.2
_MIN_NORM_FACTOR = 4.0
"""With large batches, the recent range is so narrow that harmless steps leave it."""


class SpikeCheck:
    """Judges each step against the ones before it. Not collective.

    Args:
        data: identifies the mixture of data, and must be equal on all clusters. A change discards the history.
    """

    def __init__(self, progress: Progress, data: str) -> None:
        self._progress = progress
        self._data = data

    def examine(self, loss: float, grad_norm: float, tokens: float, contributors: Sequence[int]) -> str:
        """Record a finite step. Return why it is a spike, or an empty string."""
        conditions = [self._data, *contributors]
        if self._progress.recent_steps.get("conditions") != conditions:
            self._progress.recent_steps = {
                "conditions": conditions,
                "losses": [],
                "norms": [],
                "tokens": tokens,
            }
        history = self._progress.recent_steps
        if tokens < history["tokens"] / 2:  # The end of an epoch has small, noisy batches.
            return ""
        reason = _describe_spike("loss", loss, history["losses"], _MIN_LOSS_FACTOR) or _describe_spike(
            "gradient norm", grad_norm, history["norms"], _MIN_NORM_FACTOR
        )
        history["losses"] = [*history["losses"], loss][-WINDOW_STEPS:]
        history["norms"] = [*history["norms"], grad_norm][-WINDOW_STEPS:]
        return reason


def _describe_spike(name: str, value: float, recent: Sequence[float], min_factor: float) -> str:
    if len(recent) < _MIN_STEPS or min(value, *recent) <= 0:  # Such a quantity has no logarithmic scale.
        return ""
    _, median, upper = statistics.quantiles(recent, n=4)
    spread = _DEVIATIONS * math.log(upper / median) / _QUARTILE_DEVIATIONS
    if math.log(value / median) <= max(spread, math.log(min_factor)):
        return ""
    return f"its {name} is {value:.3g}, against a recent median of {median:.3g}"
