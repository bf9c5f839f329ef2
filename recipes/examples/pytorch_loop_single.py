"""A plain PyTorch training loop."""

import torch
from torch.utils.data import DataLoader
from toy import build_model, compute_loss, load_tokens, parse_args

args = parse_args()
device = torch.accelerator.current_accelerator(check_available=True) or "cpu"
model = build_model().to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95), weight_decay=0.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / 5))
loader = DataLoader(load_tokens(args.data), batch_size=4)

for step, batch in zip(range(args.steps), loader, strict=False):
    loss = compute_loss(model, batch.to(device))
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    print(f"step {step + 1}: loss {loss.item():.4f}")
