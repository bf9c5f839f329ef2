"""Codecs that quantize, sparsify and serialize tensors for transfer between clusters."""

from moe_fragment.codecs.codec import Codec, NonFiniteError
from moe_fragment.codecs.dispatch_quantization import VectorLayout
from moe_fragment.codecs.error_feedback import ErrorFeedback
from moe_fragment.codecs.packing import RowLayout
from moe_fragment.codecs.parse import parse_codec
from moe_fragment.codecs.staging import HostCopy, host_empty, to_device

# Former names.
PoisonedError = NonFiniteError

__all__ = [
    "Codec",
    "ErrorFeedback",
    "HostCopy",
    "NonFiniteError",
    "PoisonedError",
    "RowLayout",
    "VectorLayout",
    "host_empty",
    "parse_codec",
    "to_device",
]
