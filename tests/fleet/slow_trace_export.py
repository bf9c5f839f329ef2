"""Trains a small model. Each trace export holds the GIL for longer than the heartbeat and exchange timeouts."""

import ctypes
import math

import torch
from torch.utils.data import DataLoader

from moe_fragment import FleetManager, OptimizerConfig
from moe_fragment.settings.model import ModelConfig

CONFIG = {"vocab_size": 64, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 4}
CONFIG |= {"num_key_value_heads": 2, "head_dim": 8, "num_experts": 4, "num_experts_per_tok": 2}


def main():
    with FleetManager.from_env() as fleet:
        export = torch.profiler.profile.export_chrome_trace

        def export_slowly(profiler, path):
            ctypes.PyDLL(None).sleep(math.ceil(fleet.config.fabric.exchange_timeout_s) + 2)
            export(profiler, path)

        torch.profiler.profile.export_chrome_trace = export_slowly
        rows = [{"input_ids": row} for row in torch.arange(64).view(8, 8)]
        model = fleet.build(ModelConfig(config=CONFIG))
        fleet.prepare(model, OptimizerConfig(learning_rate=1e-3), data=DataLoader(rows), steps=100_000)
        for step in fleet.steps():
            with step:
                step.forward_backward()


if __name__ == "__main__":
    main()
