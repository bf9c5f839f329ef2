"""Compare the example's four-site model with the best one that a single site holds, and with a dense model.

`recipes/examples/text_to_chat.py` trains the first. The other two then train on one cluster each, with the same text,
tokenizer, batch size, schedule and number of steps, and with nearly the same number of active parameters. Repeat the
command to resume after an interruption.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from benchmarks.architecture.example_record import FOUR_SITES, cooldown_of, write_record
from benchmarks.architecture.variants import ONE_SITE, SITES, dense_config
from benchmarks.fleet import ROOT, answer, command_line
from moe_fragment.data.tokenizer import run_tokenizer
from moe_fragment.observe.architecture_results import DENSE
from moe_fragment.planning.design.architecture import Design
from moe_fragment.settings.recipe import Recipe

SCRIPT = ROOT / "recipes" / "examples" / "text_to_chat.py"
RECORDED = ROOT / "notebooks" / "recorded" / "example"
_EVALUATIONS = 40
_BATCH_SIZE = 64
"""`init` would derive it from the planned run, which is twice as long."""
_CPU_TIMES = "cpu-seconds.jsonl"


def run_stage(name: str, *command: object) -> None:
    """Run a Python command to its end, and append its CPU time to a file. Exit if the command fails."""
    process = subprocess.Popen([sys.executable, *map(str, command)], stdout=sys.stderr)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    with Path(_CPU_TIMES).open("a") as file:
        print(json.dumps({name: usage.ru_utime + usage.ru_stime}), file=file)
    if process.returncode:
        sys.exit(f"{name}: exit code {process.returncode}; repeat the command to resume")


def cpu_seconds() -> Counter[str]:
    """Return the CPU time of each model, summed over all starts."""
    total: Counter[str] = Counter()
    for line in Path(_CPU_TIMES).read_text().splitlines():
        total.update(json.loads(line))
    return total


def baseline_configs(recipe: Recipe) -> dict[str, dict[str, Any]]:
    """Return the `model.config` of each baseline. `ONE_SITE` has as many parameters as each of the four sites."""
    config = recipe.model.config
    pinned = Design(
        hidden_size=config["hidden_size"],
        num_layers=config["num_hidden_layers"],
        vocab_size=len(run_tokenizer(recipe.data)),
        sparse_step=config["decoder_sparse_step"],
        latent_size=config["moe_latent_size"],
    ).with_experts(config["num_experts"])
    one_site = replace(pinned, sparse_step=1, latent_size=None, expansion=pinned.expansion / SITES)
    return {ONE_SITE: one_site.config, DENSE: dense_config(one_site)}


def write_baselines(cooldown: Path) -> dict[str, Path]:
    """Write the recipes of the baselines, which are planned with the length at which the example has ended."""
    recipe = Recipe.load(cooldown)
    paths = {}
    for name, config in baseline_configs(recipe).items():
        fields = yaml.safe_load(cooldown.read_text())
        for section in ("placement", "experts", "fabric"):
            del fields[section]
        del fields["train"]["branch"]
        fields["name"] = name
        fields["topology"] = {"clusters": [{"name": "alpha", "processes": 1}]}
        fields["model"]["config"] = config
        fields["train"]["gradient_accumulation_steps"] *= SITES
        paths[name] = Path(f"{name}.yaml")
        paths[name].write_text(yaml.safe_dump(fields, sort_keys=False))
    return paths


def main(argv: list[str] | None = None) -> None:
    parser = command_line("example", __doc__)
    parser.add_argument("directory", type=Path, help="where to keep the data, the runs and the models")
    parser.add_argument("--size", default="20M", help="parameters of the four-site model")
    parser.add_argument("--latent-size", type=int, default=64, help="width of its experts")
    parser.add_argument("--steps", type=int, default=2300, help="steps of pre-training")
    parser.add_argument("--out", type=Path, default=RECORDED, help="the directory of the record to replace")
    options = parser.parse_args(argv)
    out = options.out.resolve()
    options.directory.mkdir(parents=True, exist_ok=True)
    os.chdir(options.directory)
    # The commands receive an interrupt too. They save and exit, and their CPU time still counts.
    default_handler = signal.signal(signal.SIGINT, lambda *_: None)
    if not Path("model/config.json").exists():
        run_stage(
            FOUR_SITES,
            *(
                SCRIPT,
                ".",
                f"train.eval_every={max(1, options.steps // _EVALUATIONS)}",
                "train.sample_tokens=0",
                f"train.global_batch_size={_BATCH_SIZE}",
            ),
            *("--size", options.size, "--latent-size", options.latent_size, "--steps", options.steps),
        )
    baselines = write_baselines(cooldown_of(Path("runs/new")))
    with ThreadPoolExecutor(len(baselines)) as threads:
        stages = [
            threads.submit(run_stage, name, "-m", "moe_fragment.cli", "launch", path)
            for name, path in baselines.items()
        ]
    for stage in stages:
        stage.result()
    signal.signal(signal.SIGINT, default_handler)
    results = write_record(baselines, cpu_seconds(), out)
    answer(
        "example", {"rows": results.to_dict("records")}, results.to_string(index=False), as_json=options.json
    )


if __name__ == "__main__":
    main()
