"""Trains one epoch, with a model that shows who has trained it on which example.

The weight `tally[cluster, example]` has a gradient only when that cluster trains on that example, and plain SGD has no
state that could outlive a discarded update. `FAULT` is `KIND STEP`, and strikes cluster bob before that step:

* `kill`: its process is killed.
* `weight`: a weight becomes huge, once.
* `gradients`: the loss is NaN from then on.
"""

import os
import signal
import time

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from moe_fragment import FleetManager

EXAMPLES = 120
BATCH = 4
_SLOW_STEP_S = 0.1


def main():
    kind, first_step = os.environ["FAULT"].split()
    with FleetManager.from_env() as fleet:
        model = AutoModelForCausalLM.from_pretrained("base", dtype=torch.float32)
        model.tally = torch.nn.Parameter(torch.zeros(len(fleet.topology.names), EXAMPLES))
        model = fleet.fragment(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
        loader = DataLoader(range(EXAMPLES), batch_size=BATCH // 2, shuffle=True)
        fleet.prepare(model, optimizer, data=loader, steps=EXAMPLES // BATCH, finish_data=True)
        is_bob = fleet.rank.cluster == "bob"
        for step in fleet.steps():
            is_due = is_bob and step.index + 1 == int(first_step)
            is_nan = is_bob and kind == "gradients" and step.index + 1 >= int(first_step)
            time.sleep(_SLOW_STEP_S * is_bob)
            if is_due and kind == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            with step:
                for examples in step.batches():
                    tokens = examples[:, None].repeat(1, 4)
                    loss = model(input_ids=tokens, labels=tokens).loss
                    loss = loss - model.tally[fleet.rank.cluster_index, examples].sum()
                    step.backward(loss * (torch.nan if is_nan else 1.0))
                if is_due and kind == "weight":
                    model.tally.data[1, 0] = 6.6e37
        torch.save(model.tally.detach(), f"{fleet.rank.cluster}.pt")


if __name__ == "__main__":
    main()
