"""Tests for encoding and validating frame headers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.fabric.wire import FRAME_BYTES, KINDS, MAX_MESSAGE_BYTES, Frame, kind_name

COUNT = st.integers(0, 2**62)
SIZE = st.integers(0, MAX_MESSAGE_BYTES)


@given(step=COUNT, sequence=COUNT, kind=st.integers(0, len(KINDS) - 1), size=SIZE, at=st.floats(0, 1e9))
def test_decode_is_the_inverse_of_encode(step: int, sequence: int, kind: int, size: int, at: float) -> None:
    frame = Frame(step, sequence, kind, size, at)
    data = frame.encode()
    assert len(data) == FRAME_BYTES
    assert Frame.decode(data) == frame


def test_invalid_headers_are_rejected() -> None:
    with pytest.raises(ValueError, match="does not start with a moe_fragment header"):
        Frame.decode(bytes(FRAME_BYTES))
    with pytest.raises(ValueError, match=f"invalid payload size of {MAX_MESSAGE_BYTES + 1} bytes"):
        Frame.decode(Frame(1, 2, 0, MAX_MESSAGE_BYTES + 1).encode())


def test_frames_agree_on_the_exchange_not_on_its_size() -> None:
    frame = Frame(3, 4, 1, 100)
    assert frame.agrees(Frame(3, 4, 1, 0, 2.5))
    for other in (Frame(2, 4, 1), Frame(3, 5, 1), Frame(3, 4, 0)):
        assert not frame.agrees(other)


def test_kinds_have_names() -> None:
    assert kind_name(KINDS.index("verdict")) == "verdict"
    assert kind_name(99) == "unknown kind 99"
