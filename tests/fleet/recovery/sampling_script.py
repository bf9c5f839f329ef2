"""Generates after every step, and kills cluster bob in the middle of an answer. The weights never change."""

import os
import signal
from pathlib import Path

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from moe_fragment import FleetManager

TOKENS = torch.arange(64).view(8, 8)
FATAL_STEP = 3


def generate(model, length):
    output = model.generate(
        TOKENS[1:2], max_new_tokens=length, output_logits=True, return_dict_in_generate=True
    )
    return torch.cat(output.logits)


def main():
    fleet = FleetManager.from_env()
    model = AutoModelForCausalLM.from_pretrained("base", dtype=torch.float32)
    length = {"ada": 4, "bob": 2}[fleet.rank.cluster]
    expected = generate(model, length)
    fleet.fragment(model)
    fleet.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.0), data=DataLoader(TOKENS), steps=10**6)

    def die_while_decoding(_module, inputs):
        if fleet.progress.step == FATAL_STEP and inputs[0].shape[1] == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    if fleet.rank.cluster == "bob" and not fleet.fabric.is_late_joiner:
        model.model.layers[-1].mlp.register_forward_pre_hook(die_while_decoding)
    for step in fleet.steps():
        with step:
            for batch in step.batches():
                step.backward(model(batch, labels=batch).loss)
        if fleet.progress.step == 1:
            fleet.save_checkpoint()
        torch.testing.assert_close(generate(model, length), expected)
        if fleet.progress.step == FATAL_STEP:
            fleet.save_model("saved")
        if fleet.fabric.is_late_joiner:
            Path("rejoined").touch()


if __name__ == "__main__":
    main()
