"""Supervised fine-tuning and then DPO from its adapter, with one of two clusters killed in each stage.

Both stages use `init`, `launch` and `export` as a user would. DATA/train.jsonl has conversations, such as those of
SNIPS. The pairs are made from other rows than the first stage trains on: the rejected answer lacks one slot, or has the
first slot's value cut short. peft then loads both adapters on the base model, and recomputes the validation loss of
the best DPO step. Finished stages in the output directory are reused.
"""

from __future__ import annotations

import contextlib
import json
import random
import re
from pathlib import Path
from typing import Any

import peft
import psutil
import torch
import torch.nn.functional as F
from transformers import AutoModelForCausalLM

from benchmarks import fleet
from moe_fragment.commands.init import DEFAULT_MODEL
from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.preference import encode_pair, parse_pair
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.observe import RunLog
from moe_fragment.observe.follow import read_tail
from moe_fragment.settings.recipe import Recipe
from tests.fleet.commands import Command, no_leaked_processes, processes_in, until

LIMIT_S = 7200.0
BATCH = 8
COLUMNS = {
    "stage": "{stage}",
    "killed at step": "{killed}",
    "first loss": "{first_loss:.4f}",
    "validation loss by step": "{losses}",
    "preference accuracy by step": "{accuracies}",
}


def make_pair(chat: list[dict[str, str]], generator: random.Random) -> dict[str, Any]:
    """Return a pair whose rejected answer is the chosen one with a mistake."""
    *prompt, chosen = chat
    text = chosen["content"]
    mistakes = [re.sub(r"; [^;]*\)$", ")", text), re.sub(r" [^ ;=]+(?=[;)])", "", text, count=1)]
    wrong = [mistake for mistake in mistakes if mistake != text] or [re.sub(r"\(.*", "()", text)]
    rejected = {"role": "assistant", "content": generator.choice(wrong)}
    return {"prompt": prompt, "chosen": [chosen], "rejected": [rejected]}


def write_data(data: Path, home: Path, steps: int, held_out: int) -> None:
    """Write disjoint training and validation files for both stages."""
    chats = iter(json.loads(line)["messages"] for line in (data / "train.jsonl").read_text().splitlines())
    generator = random.Random(0)
    for stage in ("tune", "align"):
        for name, count in ((stage, steps * BATCH), (f"{stage}-eval", held_out)):
            selected = [next(chats) for _ in range(count)]
            rows = [
                {"messages": chat} if stage == "tune" else make_pair(chat, generator) for chat in selected
            ]
            (home / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def run(home: Path, *words: object) -> Command:
    """Run a command of the package to its end."""
    command = Command(home, "moe-fragment", *words, cold=True)
    assert command.wait(LIMIT_S) == 0, command.output
    return command


def launch_with_kill(home: Path, stage: str, step: int) -> None:
    """Launch a stage, and kill the ranks of its second cluster once that has trained `step`."""
    cluster = Recipe.load(home / stage).fleet().names[1]
    launch = Command(home, "moe-fragment", "launch", stage, cold=True)

    def has_reached() -> bool:
        assert launch.process.poll() is None, launch.output
        rows = read_tail(home / "runs" / stage / cluster, "metrics.jsonl", 2**14)
        return any(row.get("step", 0) >= step for row in rows)

    until(has_reached, LIMIT_S, lambda: launch.output)
    ranks = [
        process
        for process in processes_in(home)
        if re.search(rf"--local_rank=\d+ .*--cluster {cluster}\b", " ".join(process.info["cmdline"]))
    ]
    assert ranks, "the cluster has no running rank"
    for process in ranks:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    assert launch.wait(LIMIT_S) == 0, launch.output


def train_stage(home: Path, stage: str, model: str, steps: int, overrides: list[str]) -> dict[str, Any]:
    """Train a stage unless its export exists, and return its row of the table."""
    if not (home / stage / "recipe.yaml").exists():
        eval_file = home / f"{stage}-eval.jsonl"
        source = [f"--model={model}"]
        if stage == "align":
            source = [f"--model={home / 'bucket' / 'tune'}", "--step=best"]
        run(
            home,
            *("init", stage, *source, f"--data={stage}.jsonl", "--cluster=cpu", "--cluster=cpu"),
            f"--bucket={home / 'bucket'}",
            f"data.domains.train.eval_files={eval_file}",
            f"data.eval_sequences={len(eval_file.read_text().splitlines())}",
            *("train.epochs=1", f"train.global_batch_size={BATCH}", f"train.eval_every={steps // 3}"),
            *overrides,
        )
    if not (home / f"{stage}.json").exists():
        launch_with_kill(home, stage, steps // 2)
        export = run(
            home, "export", f"runs/{stage}", "--step=best", "--adapter", f"--out={stage}-adapter", "--json"
        )
        (home / f"{stage}.json").write_text(json.dumps(export.json))
    log = RunLog(home / "runs" / stage)
    evaluations = log.evaluations.groupby("step").last()
    first = log.steps[log.steps["step"] == 1]
    accuracies = evaluations.get("metric_preference_accuracy")
    return {
        "stage": stage,
        "killed": steps // 2,
        "first_loss": float((first["loss"] * first["tokens"]).sum() / first["tokens"].sum()),
        "losses": evaluations["loss"].round(5).to_dict(),
        "accuracies": "" if accuracies is None else accuracies.round(3).to_dict(),
    }


@torch.no_grad()
def answer_log_probs(adapter: Path, pairs: list[dict[str, Any]]) -> torch.Tensor:
    """Return the log-probabilities [pairs, 2] of the chosen and rejected answers, with plain transformers and peft."""
    config = peft.PeftConfig.from_pretrained(adapter)
    base = AutoModelForCausalLM.from_pretrained(
        config.base_model_name_or_path, revision=config.revision, dtype=torch.float32
    )
    model = peft.PeftModel.from_pretrained(base, adapter).merge_and_unload().eval()
    encoder = ExampleEncoder(load_tokenizer(str(adapter)))
    sums = []
    for pair in pairs:
        for example in encode_pair(encoder, parse_pair(pair)):
            ids = torch.tensor([example.input_ids])
            labels = ids.masked_fill(~torch.tensor([example.loss_mask]), -100)
            sums.append(-F.cross_entropy(model(ids).logits[0, :-1], labels[0, 1:], reduction="sum"))
    return torch.stack(sums).view(-1, 2)


def evaluate_with_peft(home: Path) -> dict[str, float]:
    """Return the exported adapter's held-out DPO loss, and how often each stage prefers the chosen answer."""
    pairs = [json.loads(line) for line in (home / "align-eval.jsonl").read_text().splitlines()]
    before_P2 = answer_log_probs(home / "tune-adapter", pairs)
    after_P2 = answer_log_probs(home / "align-adapter", pairs)
    gains_P2 = after_P2 - before_P2
    beta = Recipe.load(home / "align").train.dpo_beta
    return {
        "peft": float(-F.logsigmoid(beta * (gains_P2[:, 0] - gains_P2[:, 1])).mean()),
        "preferred_before": float((before_P2[:, 0] > before_P2[:, 1]).float().mean()),
        "preferred_after": float((after_P2[:, 0] > after_P2[:, 1]).float().mean()),
    }


def main() -> None:
    """Train both stages, and print their table and the comparison with peft."""
    parser = fleet.command_line("stages", __doc__)
    parser.add_argument("data", type=Path, help="directory with train.jsonl")
    parser.add_argument("out", type=Path, help="directory for the runs")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--steps", type=int, default=12, help=f"steps of {BATCH} samples in each stage")
    parser.add_argument("--held-out", type=int, default=24, help="validation rows of each stage")
    parser.add_argument("overrides", nargs="*", help="recipe fields for both stages")
    options = parser.parse_intermixed_args()
    home = options.out.resolve()
    home.mkdir(parents=True, exist_ok=True)
    write_data(options.data, home, options.steps, options.held_out)
    with no_leaked_processes(home):
        rows = [
            train_stage(home, stage, options.model, options.steps, options.overrides)
            for stage in ("tune", "align")
        ]
    step = json.loads((home / "align.json").read_text())["step"]
    result = {"step": step, "run": rows[1]["losses"][step], **evaluate_with_peft(home)}
    if options.json:
        print(json.dumps({"stages": rows, **result}))
    else:
        print(fleet.table(COLUMNS, rows))
        print("validation loss of step {step}: {run:.5f} in the run, {peft:.5f} with peft".format(**result))
        print(
            "chosen answer more likely: {preferred_before:.1%} before DPO, {preferred_after:.1%} after".format(
                **result
            )
        )


if __name__ == "__main__":
    main()
