"""Compare the schedule `wsd` with a linear decay, and measure what corrupted batches cost with and without skipping.

One process trains the screening's model with `init`'s learning rate. A corrupted batch has random tokens. A run takes a
few CPU minutes. Runs that are already recorded are skipped.
"""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import torch

from benchmarks.architecture.screening import EXACT, Run, recipe_of
from benchmarks.architecture.simulation import Site, held_out_loss
from benchmarks.fleet import ROOT, answer, command_line, say
from benchmarks.records import Record
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.router import reset_router_load
from moe_fragment.observe.architecture_results import TUNING_SEED
from moe_fragment.runtime.spike_check import SpikeCheck
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import build_model

RECORDED = ROOT / "docs" / "data" / "long-run.csv"
CASES: dict[str, tuple[dict[str, Any], int]] = {
    "linear": ({"schedule": "linear", "skip_spikes": True}, 0),
    "wsd": ({"schedule": "wsd", "skip_spikes": True}, 0),
    "wsd-corrupted": ({"schedule": "wsd", "skip_spikes": False}, 20),
    "wsd-corrupted-skipped": ({"schedule": "wsd", "skip_spikes": True}, 20),
}
"""The fields of `train`, and the number of corrupted batches, which follow each other in the middle of the run."""


def train_case(recipe: Recipe, case: str) -> dict[str, float]:
    """Return the held-out loss, and the number of skipped steps."""
    changes, corrupted = CASES[case]
    train = recipe.train.model_copy(update=changes)
    data = ClusterData(recipe.data, recipe.fleet().names, 0)
    site = Site(build_model(recipe.model, data.tokenizer).train(), train)
    check = SpikeCheck(Progress(), "")
    noise = torch.Generator().manual_seed(recipe.data.seed)
    skipped = 0
    for step in range(train.steps):
        sequences = data.sequences(step * train.global_batch_size, train.global_batch_size)
        if 0 <= step - train.steps // 2 < corrupted:
            sequences = torch.randint_like(sequences, len(data.tokenizer), generator=noise)
        loss, grad_norm = site.backward(data.collate(sequences))
        if train.skip_spikes and check.examine(loss, grad_norm, sequences.numel(), [0]):
            reset_router_load(site.model)
            skipped += 1
        else:
            site.update(step)
    return {"loss": held_out_loss(site.model, data), "skipped": skipped}


def main(argv: list[str] | None = None) -> None:
    parser = command_line("long_run", __doc__)
    parser.add_argument("data", type=Path, help="the folder that `benchmarks.architecture.data` writes")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    parser.add_argument("--seeds", nargs="+", type=int, default=[TUNING_SEED])
    parser.add_argument("--out", type=Path, default=Path("runs/screening"), help="where the recipes are kept")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    torch.set_num_threads(1)
    record = Record(path=options.record, keys=["case", "seed"], lock=options.out / "record.lock")
    for seed, case in itertools.product(options.seeds, options.cases):
        if not record.contains({"case": case, "seed": seed}):
            run = Run(optimizer="muon", method=EXACT, rate_factor=1.0, seed=seed)
            result = train_case(recipe_of(run, options.data, options.out.resolve()), case)
            record.add([{"case": case, "seed": seed, **result}])
            say(f"{case}, seed {seed}: {result}")
    rows = record.read()
    answer("long_run", {"rows": rows.to_dict("records")}, rows.to_string(index=False), as_json=options.json)


if __name__ == "__main__":
    main()
