"""Fine-tune with LoRA and the focal loss, under any layout of the fleet's configuration."""

import sys

from torch.utils.data import DataLoader
from toy import load_tokens

from moe_fragment import FleetManager, LoraConfig, OptimizerConfig


def focal_loss(log_probs, batch):
    return -((1 - log_probs.exp()) ** 2) * log_probs


with FleetManager.from_env() as fleet:
    model = fleet.build(sys.argv[1], lora=LoraConfig(r=8))
    loader = DataLoader(load_tokens(None))
    optimizer = OptimizerConfig(learning_rate=1e-3)
    fleet.prepare(model, optimizer, data=loader, steps=10, global_batch_size=8, gradient_accumulation_steps=2)
    for step in fleet.steps():
        with step:
            step.forward_backward(focal_loss)
