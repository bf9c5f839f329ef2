"""Helpers for property tests of parsers."""

from __future__ import annotations

import torch
from hypothesis import strategies as st


def damaged(valid: bytes) -> st.SearchStrategy[bytes]:
    """Generate `valid` with one byte changed, cut short, or extended."""
    at = st.integers(0, len(valid) - 1)
    flipped = st.builds(
        lambda i, mask: valid[:i] + bytes([valid[i] ^ mask]) + valid[i + 1 :], at, st.integers(1, 255)
    )
    return flipped | at.map(lambda i: valid[:i]) | st.binary(min_size=1, max_size=9).map(valid.__add__)


def as_tensor(data: bytes) -> torch.Tensor:
    return torch.tensor([*data], dtype=torch.uint8)
