"""Trains on packed documents with `model.compile`, and logs torch's own count of compilations after each step.

Documents vary in number and length, and every 20 steps they come from another handful of tokens, which skews the
routing. The first compilation on the last rank of `ada` outlasts the exchange timeout.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch._dynamo.utils import counters
from torch.utils.data import DataLoader

from moe_fragment import FleetManager, OptimizerConfig
from moe_fragment.compilation import compiler
from moe_fragment.settings.model import ModelConfig

FATAL_STEP = 40
STEPS = 200
BATCH = 6
CONFIG = {
    "vocab_size": 64,
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "num_experts": 6,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 24,
    "num_shared_experts": 1,
}


def pack(indices):
    """Return one row of documents. Each counts upwards within four tokens, so there is something to learn."""
    generator = torch.Generator().manual_seed(indices[0])
    lengths = torch.randint(2, 40, (len(indices) * (1 + indices[0] % 3),), generator=generator)
    positions = torch.cat([torch.arange(length) for length in lengths])
    tokens = positions % 4 + 4 * (indices[0] // (20 * BATCH) % 3)
    labels = tokens.masked_fill(positions == 0, -100)
    return {"input_ids": tokens[None], "position_ids": positions[None], "labels": labels[None]}


def delay_first_compilation(seconds):
    check = compiler.check_agreement

    def slow_check(*args, **kwargs):
        compiler.check_agreement = check
        time.sleep(seconds)
        check(*args, **kwargs)

    compiler.check_agreement = slow_check


def main(home):
    with FleetManager.from_env() as fleet:
        cluster = fleet.rank.cluster
        if (cluster, fleet.world.local_rank) == ("ada", 1):
            delay_first_compilation(2 * fleet.config.fabric.exchange_timeout_s)
        model = fleet.build(ModelConfig(config=CONFIG), compile=True)
        loader = DataLoader(range(10 * STEPS * BATCH), batch_size=2, collate_fn=pack)
        fleet.prepare(model, OptimizerConfig(learning_rate=3e-3), data=loader, steps=STEPS)
        (report,) = (hook.compiler.report for hook in fleet.callbacks if hasattr(hook, "compiler"))
        for step in fleet.steps():
            with step:
                step.forward_backward()
            record = {
                "step": fleet.progress.step,
                "compilations": counters["stats"]["unique_graphs"],
                "cache_misses": counters["inductor"]["fxgraph_cache_miss"],
                "compiled_calls": report.compiled_calls,
                "eager_calls": report.eager_calls,
            }
            with (home / f"{cluster}-{os.getpid()}.jsonl").open("a") as file:
                file.write(json.dumps(record) + "\n")
            if (cluster, fleet.progress.step) == ("bob", FATAL_STEP):
                os.kill(os.getpid(), signal.SIGKILL)
            if len(fleet.fabric.contributing) == 1 and fleet.progress.step > FATAL_STEP + 30:
                time.sleep(3)  # leaves steps for the restarted cluster


if __name__ == "__main__":
    main(Path(sys.argv[1]))
