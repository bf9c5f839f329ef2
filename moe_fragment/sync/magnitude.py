"""Recognizes values that no training run produces."""

from __future__ import annotations

import torch

MAX_MAGNITUDE = 1e8
"""No healthy weight reaches this, and neither does the norm of a model. A weight whose highest exponent bit has flipped
usually exceeds 1e30."""


def is_exploded(values: torch.Tensor) -> bool:
    """Return whether a tensor has an element that is NaN or beyond `MAX_MAGNITUDE`. This allocates no copy."""
    if not values.numel() or not values.is_floating_point() or values.element_size() == 1:
        return False
    smallest, largest = values.detach().aminmax()
    return not (float(smallest) > -MAX_MAGNITUDE and float(largest) < MAX_MAGNITUDE)
