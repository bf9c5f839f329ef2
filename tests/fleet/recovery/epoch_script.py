"""Trains one epoch with the Trainer, and kills cluster bob before a step. Each cluster logs what it has trained on."""

import json
import os
import signal

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

from moe_fragment import FleetManager, FleetTrainerMixin

EXAMPLES = 40
FATAL_STEP = 3


class FleetTrainer(FleetTrainerMixin, Trainer):
    pass


class Recorder(TrainerCallback):
    """Logs the first token of each example in an applied step, and the step's learning rate."""

    def __init__(self, fleet, model):
        self._fleet = fleet
        self._examples = []
        model.get_input_embeddings().register_forward_pre_hook(self._read_tokens)

    def _read_tokens(self, _module, inputs):
        self._examples = inputs[0][:, 0].tolist()

    def on_step_begin(self, args, state, control, **_):
        if self._fleet.rank.cluster == "bob" and state.global_step == FATAL_STEP:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args, state, control, optimizer, **_):
        row = {"examples": self._examples, "rate": optimizer.param_groups[0]["lr"], "epoch": state.epoch}
        with open(f"{self._fleet.rank.cluster}.jsonl", "a") as file:
            file.write(json.dumps(row) + "\n")


def main():
    with FleetManager.from_env() as fleet:
        model = AutoModelForCausalLM.from_pretrained("base", dtype=torch.float32)
        rows = [{"input_ids": [index, 50, 51], "labels": [index, 50, 51]} for index in range(EXAMPLES)]
        arguments = TrainingArguments(
            "output",
            num_train_epochs=1,
            per_device_train_batch_size=2,
            learning_rate=1e-2,
            save_strategy="no",
            use_cpu=True,
        )
        callbacks = [Recorder(fleet, model)]
        FleetTrainer(
            fleet=fleet, model=model, args=arguments, train_dataset=rows, callbacks=callbacks
        ).train()


if __name__ == "__main__":
    main()
