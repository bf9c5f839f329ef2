"""DiLoCo with Adam as the outer optimizer.

moe-fragment launch recipes/examples/fleet.yaml sync.strategy=diloco sync.every=5 \
    --script recipes/examples/outer_adam.py
"""

from dataclasses import dataclass

import torch
from torch.utils.data import DataLoader
from toy import build_model, compute_loss, load_tokens, parse_args

from moe_fragment import FleetManager, OuterOptimizer


@dataclass(frozen=True)
class OuterAdam(OuterOptimizer):
    learning_rate: float = 0.02
    beta1: float = 0.5
    beta2: float = 0.95
    eps: float = 1e-3
    state_names = ("exp_avg", "exp_avg_sq")

    def update(self, weights, gradient, state, step):
        mean = state["exp_avg"].mul_(self.beta1).add_(gradient * (1 - self.beta1))
        square = state["exp_avg_sq"].mul_(self.beta2).add_(gradient * gradient * (1 - self.beta2))
        denominator = (square * (1 / (1 - self.beta2**step))).sqrt_().add_(self.eps)
        weights.sub_(mean / denominator * (self.learning_rate / (1 - self.beta1**step)))


if __name__ == "__main__":
    args = parse_args()
    with FleetManager.from_env() as fleet:
        model = fleet.fragment(build_model()).to(fleet.device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95), weight_decay=0.0)
        loader = DataLoader(load_tokens(args.data), batch_size=4)
        fleet.prepare(model, optimizer, data=loader, steps=args.steps, outer_optimizer=OuterAdam())
        for step in fleet.steps():
            with step:
                for batch in step.batches():
                    loss = compute_loss(model, batch.to(fleet.device))
                    step.backward(loss, tokens=batch[:, 1:].numel())
