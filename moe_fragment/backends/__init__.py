"""Training back ends: forward, backward and the optimizer step inside one cluster."""

from moe_fragment.backends.base import Backend
from moe_fragment.backends.factory import wrap

__all__ = ["Backend", "wrap"]
