"""A script's base model is identified by the weights that it keeps frozen."""

import torch
from torch import nn

from moe_fragment.models.frozen_fingerprint import FrozenFingerprint


def fingerprint(changed=None, dtype=torch.float32):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 1)).to(dtype)
    if changed is not None:
        model[changed].reset_parameters()
    sampled = FrozenFingerprint(model)
    assert sampled.compute() == ""
    model[0].requires_grad_(False)
    return sampled.compute()


def test_only_frozen_values_count():
    assert (
        fingerprint() == fingerprint(changed=1) == fingerprint(dtype=torch.bfloat16) != fingerprint(changed=0)
    )
