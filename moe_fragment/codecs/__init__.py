"""How tensors look on the wire."""

from moe_fragment.codecs.codec import Codec, PoisonedError
from moe_fragment.codecs.dispatch_quantization import VectorLayout
from moe_fragment.codecs.error_feedback import ErrorFeedback
from moe_fragment.codecs.packing import RowLayout
from moe_fragment.codecs.parse import parse_codec
from moe_fragment.codecs.staging import HostCopy, host_empty, to_device

__all__ = [
    "Codec",
    "ErrorFeedback",
    "HostCopy",
    "PoisonedError",
    "RowLayout",
    "VectorLayout",
    "host_empty",
    "parse_codec",
    "to_device",
]
