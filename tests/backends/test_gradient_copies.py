"""Joining gradients equals `torch.cat`, and copies only if it must."""

import pytest
import torch

from moe_fragment.backends.deepspeed.gradient_copies import join_gradients

BUFFER = torch.arange(12.0)
PARTS = {
    "adjacent": [BUFFER[2:6].view(2, 2), BUFFER[6:9]],
    "reversed": [BUFFER[6:9], BUFFER[2:6]],
    "gap": [BUFFER[2:5], BUFFER[6:9]],
    "transposed": [BUFFER[2:6].view(2, 2).T, BUFFER[6:9]],
    "two buffers": [BUFFER[2:6], (-BUFFER)[6:9]],
    "bf16": BUFFER.bfloat16().split(6),
}


@pytest.mark.parametrize("layout", PARTS)
def test_join_gradients(layout):
    parts = PARTS[layout]
    joined = join_gradients(parts, torch.float32)
    torch.testing.assert_close(joined, torch.cat([part.flatten().float() for part in parts]), rtol=0, atol=0)
    assert (joined.data_ptr() == parts[0].data_ptr()) == (layout == "adjacent")
