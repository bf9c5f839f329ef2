"""A DeepSpeed training loop with ZeRO-2 and gradient accumulation."""

import deepspeed
import torch
from torch.utils.data import DataLoader, DistributedSampler
from toy import build_model, compute_loss, load_tokens, parse_args

CONFIG = {
    "train_micro_batch_size_per_gpu": 2,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 1_000_000},
}

args = parse_args()
model = build_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95), weight_decay=0.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / 5))
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=CONFIG)
dataset = load_tokens(args.data)
loader = DataLoader(dataset, batch_size=2, sampler=DistributedSampler(dataset, shuffle=False))
batches = iter(loader)

for step in range(args.steps):
    for _ in range(engine.gradient_accumulation_steps()):
        loss = compute_loss(engine, next(batches).to(engine.device))
        engine.backward(loss)
        engine.step()
    print(f"step {step + 1}: loss {loss.item():.4f}")
