"""A PyTorch training loop that shards the model inside each cluster with FSDP2."""

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from toy import build_model, compute_loss, load_tokens, parse_args

from moe_fragment import FleetManager

args = parse_args()
fleet = FleetManager.from_env()
model = fleet.fragment(build_model())
mesh = torch.distributed.init_device_mesh(fleet.device.type, (fleet.world.size,))
for module in [*model.model.layers, model]:
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95), weight_decay=0.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / 5))
loader = DataLoader(load_tokens(args.data), batch_size=4)
fleet.prepare(model, optimizer, data=loader, steps=args.steps, lr_scheduler=scheduler, max_grad_norm=1.0)

for step in fleet.steps():
    with step:
        for batch in step.batches():
            loss = compute_loss(model, batch.to(fleet.device))
            step.backward(loss, tokens=batch[:, 1:].numel())
    print(f"step {step.index + 1}: loss {step.loss:.4f}")
fleet.close()
