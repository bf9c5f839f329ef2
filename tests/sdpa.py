"""Observes which backends of `scaled_dot_product_attention` are enabled. The flags also exist without a GPU."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

import torch.nn.functional as F
from torch.nn.attention import SDPBackend, _cur_sdpa_kernel_backends, sdpa_kernel

ALL = frozenset(SDPBackend.__members__.values()) - {SDPBackend.ERROR}
WITHOUT_CUDNN = ALL - {SDPBackend.CUDNN_ATTENTION}


def enabled_backends() -> frozenset[SDPBackend]:
    return frozenset(_cur_sdpa_kernel_backends())


def default_backends() -> AbstractContextManager[Any]:
    """Enable all backends in a block, as in a new process."""
    return sdpa_kernel([*ALL])


@contextmanager
def record_backends() -> Iterator[list[frozenset[SDPBackend]]]:
    """Yield a list that receives the enabled backends at each attention call."""
    calls: list[frozenset[SDPBackend]] = []
    attend = F.scaled_dot_product_attention

    def record(*arguments: Any, **options: Any) -> Any:
        calls.append(enabled_backends())
        return attend(*arguments, **options)

    with mock.patch.object(F, "scaled_dot_product_attention", record):
        yield calls
