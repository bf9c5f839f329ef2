"""A DeepSpeed training loop with ZeRO-2 and gradient accumulation."""

import deepspeed
import torch
from torch.utils.data import DataLoader, DistributedSampler
from toy import build_model, compute_loss, load_tokens, parse_args

from moe_fragment import FleetManager

CONFIG = {
    "train_micro_batch_size_per_gpu": 2,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 1_000_000},
}

args = parse_args()
fleet = FleetManager.from_env()
model = fleet.fragment(build_model())
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95), weight_decay=0.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / 5))
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=CONFIG)
dataset = load_tokens(args.data)
loader = DataLoader(dataset, batch_size=2, sampler=DistributedSampler(dataset, shuffle=False))
fleet.prepare(engine, data=loader, steps=args.steps)

for step in fleet.steps():
    with step:
        for batch in step.batches():
            loss = compute_loss(engine, batch.to(engine.device))
            step.backward(loss, tokens=batch[:, 1:].numel())
    print(f"step {step.index + 1}: loss {step.loss:.4f}")
fleet.close()
