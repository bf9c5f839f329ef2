"""Learning rate as a function of the step, so that a resumed run needs no scheduler state."""

from __future__ import annotations

import math

from moe_fragment.settings.train import DECAY_DIVISOR, TrainConfig


def learning_rate(config: TrainConfig, step: int) -> float:
    """Return the learning rate of the zero-based `step`: linear warm-up, then the configured decay to the minimum."""
    if step < config.warmup_steps:
        return config.learning_rate * (step + 1) / config.warmup_steps
    low, high = config.min_learning_rate, config.learning_rate
    progress = (step - config.warmup_steps) / max(1, config.steps - 1 - config.warmup_steps)
    if config.schedule == "wsd" and config.steps > 1:
        decay_steps = config.decay_steps or math.ceil(config.steps / DECAY_DIVISOR)
        decay_steps = max(1, min(decay_steps, config.steps - config.warmup_steps))
        progress = max(0.0, 1 - (config.steps - 1 - step) / decay_steps)
    progress = min(1.0, progress)
    if config.schedule == "constant":
        return high
    height = (1 + math.cos(math.pi * progress)) / 2 if config.schedule == "cosine" else 1 - progress
    return height * high + (1 - height) * low  # exact at both ends
