"""The cuDNN backend is disabled only where the user has selected no backends, and the flags are restored."""

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from moe_fragment.models.attention.sdpa_backends import avoid_cudnn_attention
from tests.sdpa import ALL, WITHOUT_CUDNN, default_backends, enabled_backends

CUDA_BACKENDS = {
    SDPBackend.CUDNN_ATTENTION,
    SDPBackend.FLASH_ATTENTION,
    SDPBackend.EFFICIENT_ATTENTION,
    SDPBackend.MATH,
}


@pytest.fixture(autouse=True)
def new_process():
    with default_backends():
        yield


def test_outermost_block_restores_the_flags_after_an_error():
    with pytest.raises(ZeroDivisionError), avoid_cudnn_attention():  # noqa: PT012
        with avoid_cudnn_attention():
            assert enabled_backends() == WITHOUT_CUDNN
        assert enabled_backends() == WITHOUT_CUDNN
        raise ZeroDivisionError
    assert enabled_backends() == ALL


@pytest.mark.parametrize(
    "selected",
    [{SDPBackend.CUDNN_ATTENTION}, {SDPBackend.MATH}, CUDA_BACKENDS],
    ids=["cudnn", "math", "all"],
)
def test_selection_with_sdpa_kernel_is_kept(selected):
    with sdpa_kernel([*selected]):
        with avoid_cudnn_attention():
            assert enabled_backends() == selected
        assert enabled_backends() == selected


@pytest.mark.parametrize("backend", ["cudnn", "flash", "mem_efficient", "math"])
def test_selection_with_a_flag_is_kept(backend):
    getattr(torch.backends.cuda, f"enable_{backend}_sdp")(False)
    selected = enabled_backends()
    with avoid_cudnn_attention():
        assert enabled_backends() == selected
    assert enabled_backends() == selected
