"""What a cross-cluster message looks like: a fixed frame, then whole rows of bytes.

The frame says which exchange of which step this is, so that two clusters that fell out of step are told so by name
instead of adding each other's gradients up, and when an emulated link lets the message through.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

_LAYOUT = struct.Struct("<5qd")
_MAGIC = 0x6D6F652D66726167  # "moe-frag"
FRAME_BYTES = _LAYOUT.size
LARGEST_BYTES = 2**40
"""Of a message. Memory that one announces is taken as it arrives."""


@dataclass(frozen=True)
class Frame:
    """Header of one message: `sequence` counts the exchanges of a step, `kind` says what travels, `size` how much."""

    step: int
    sequence: int
    kind: int
    size: int = 0
    """Bytes that follow the frame."""
    deliver_at_s: float = 0.0
    """Monotonic time before which an emulated link does not let the message through."""

    def encode(self) -> bytes:
        """FRAME_BYTES bytes."""
        return _LAYOUT.pack(_MAGIC, self.step, self.sequence, self.kind, self.size, self.deliver_at_s)

    @staticmethod
    def decode(data: bytes | bytearray) -> Frame:
        """Inverse of `encode`; what follows does not matter.

        Raises:
            ValueError: it is not a frame of ours.
        """
        magic, step, sequence, kind, size, deliver_at_s = _LAYOUT.unpack_from(data)
        if magic != _MAGIC:
            raise ValueError("the message does not start with a moe_fragment frame")
        if not 0 <= size <= LARGEST_BYTES:
            raise ValueError(f"a message of {size} bytes is announced")
        return Frame(step, sequence, kind, size, deliver_at_s)

    def agrees(self, other: Frame) -> bool:
        """Whether both frames belong to the same exchange of the same step."""
        return (self.step, self.sequence, self.kind) == (other.step, other.sequence, other.kind)


KINDS = ("dispatch", "combine", "trunk", "verdict", "heal", "farewell", "handover")
FAREWELL = KINDS.index("farewell")
"""Says why the link ends; `sequence` is 1 if the step is lost, 0 if the sender does not know."""


def kind_name(kind: int) -> str:
    """Name of a frame's kind for messages to people."""
    return KINDS[kind] if 0 <= kind < len(KINDS) else f"unknown kind {kind}"
