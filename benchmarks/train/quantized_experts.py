"""Memory, speed and test loss of a LoRA fine-tune with quantized and with unquantized frozen experts.

Each variant runs `init`, `launch` and `export` on the same examples, with the same seed. The merged export is then
evaluated in plain transformers, in fp32. Speed counts the CPU time of all processes between the first and last step.
A second call with the same `--out` skips the variants that have finished.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.nn.functional as F

from benchmarks.fleet import answer, command_line, say, table
from moe_fragment import Recipe
from moe_fragment.observe import RunLog
from moe_fragment.observe.follow import Follower

COLUMNS = {
    "expert_quantization": "{variant}",
    "peak memory of a rank, GB": "{peak_gb:.2f}",
    "tokens per CPU second": "{rate:.1f}",
    "test loss per token": "{loss:.4f}",
    "difference from the first row": "{difference:+.4f} ± {margin:.4f}",
    "exact answers": "{accuracy:.0%}",
}
LEGEND = """\
  difference: with a 95 % interval over the test examples; it does not cover other seeds
  exact answers: the share of answers in which every token is the most likely one"""
COMMAND = [sys.executable, "-m", "moe_fragment.cli"]
EVALUATION_BATCH = 16
POLL_S = 0.25


def cpu_seconds(launcher: psutil.Process) -> float:
    """Return the CPU time that the launcher's running descendants have used."""
    total = 0.0
    for process in launcher.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system
    return total


def train(project: Path, run: Path) -> dict[str, float]:
    """Launch the recipe in `project`, and return its speed and peak memory."""
    follower = Follower(run, Recipe.load(project / "recipe.yaml").fleet().names, since=0.0)
    clock_s: dict[int, float] = {}
    with psutil.Popen([*COMMAND, "launch", project], cwd=project, stdout=sys.stderr) as launcher:
        while launcher.poll() is None:
            status = follower.latest_status()
            if status is not None and status.step not in clock_s:
                clock_s[status.step] = cpu_seconds(launcher)
            time.sleep(POLL_S)
    if launcher.returncode:
        raise subprocess.CalledProcessError(launcher.returncode, launcher.args)
    steps = RunLog(run).steps
    first = min(clock_s)
    last = max(clock_s)
    tokens = steps.loc[steps["step"].between(first + 1, last), "input_tokens"].sum()
    return {
        "rate": float(tokens / (clock_s[last] - clock_s[first])),
        "peak_gb": float(steps["peak_memory_bytes"].max() / 1e9),
    }


def encode(tokenizer: Any, messages: list[dict[str, str]]) -> tuple[list[int], list[int]]:
    """Return the tokens of a conversation's prompt, and those of its last answer with the stop token."""
    prompt = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True, tokenize=False)
    reply = messages[-1]["content"] + tokenizer.eos_token
    prompt_ids, reply_ids = tokenizer([prompt, reply], add_special_tokens=False)["input_ids"]
    return prompt_ids, reply_ids


@torch.no_grad()
def evaluate(directory: Path, conversations: list[list[dict[str, str]]]) -> list[dict[str, float]]:
    """Return each answer's summed loss, its length, and whether greedy decoding would give exactly this answer."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(directory)
    model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
    examples = [encode(tokenizer, messages) for messages in conversations]
    examples.sort(key=lambda example: len(example[0]) + len(example[1]))
    results = []
    for start in range(0, len(examples), EVALUATION_BATCH):
        say(f"evaluated {start} of {len(examples)} examples")
        batch = examples[start : start + EVALUATION_BATCH]
        rows = [torch.tensor(prompt + reply) for prompt, reply in batch]
        # Causal attention never sees padding on the right.
        outputs = model(torch.nn.utils.rnn.pad_sequence(rows, batch_first=True), use_cache=False)
        for (prompt, reply), row_logits in zip(batch, outputs.logits, strict=True):
            logits = row_logits[len(prompt) - 1 :][: len(reply)]
            labels = torch.tensor(reply)
            loss = F.cross_entropy(logits, labels, reduction="sum").item()
            results.append({"loss": loss, "tokens": len(reply), "exact": logits.argmax(-1).equal(labels)})
    return results


def measure(variant: str, options: argparse.Namespace) -> dict[str, Any]:
    """Train, export and evaluate one variant, unless its result is already stored."""
    project = options.out.resolve() / variant
    result_file = project / "result.json"
    run = project / "runs" / variant
    export = project / "export"
    if not (project / "recipe.yaml").exists():
        overrides = [
            f"model.expert_quantization={variant}",
            f"train.steps={options.steps}",
            "train.eval_every=0",
            "data.eval_sequences=2",
            *options.overrides,
        ]
        command = [*COMMAND, "init", project, "--data", options.data / "train.jsonl", *overrides]
        subprocess.run(command, stdout=sys.stderr, check=True)
    if not result_file.exists():
        result_file.write_text(json.dumps(train(project, run)))
    result = json.loads(result_file.read_text())
    if "answers" not in result:
        shutil.rmtree(export, ignore_errors=True)
        command = [*COMMAND, "export", run, "--out", export, "--dtype", "auto"]
        subprocess.run(command, stdout=sys.stderr, check=True)
        with (options.data / "test.jsonl").open(encoding="utf-8") as file:
            conversations = [json.loads(line)["messages"] for line in file]
        result["answers"] = evaluate(export, conversations[: options.test_examples])
        result_file.write_text(json.dumps(result))
    return {"variant": variant, **result}


def summarize(result: dict[str, Any], baseline: dict[str, Any]) -> dict[str, Any]:
    """Return a variant's row of the table."""
    answers = result["answers"]
    length = statistics.mean(one["tokens"] for one in answers)
    pairs = zip(answers, baseline["answers"], strict=True)
    differences = [(ours["loss"] - theirs["loss"]) / length for ours, theirs in pairs]
    return {
        **{name: value for name, value in result.items() if name != "answers"},
        "loss": statistics.mean(one["loss"] for one in answers) / length,
        "difference": statistics.mean(differences),
        "margin": 1.96 * statistics.stdev(differences) / math.sqrt(len(differences)),
        "accuracy": statistics.mean(one["exact"] for one in answers),
    }


def main() -> None:
    parser = command_line("quantized_experts", __doc__, LEGEND)
    parser.add_argument("data", type=Path, help="a folder with conversations in train.jsonl and test.jsonl")
    parser.add_argument("overrides", nargs="*", help="settings to pass to `init`")
    parser.add_argument("--out", type=Path, default=Path("runs/quantized-experts"), help="where to write")
    parser.add_argument("--variants", nargs="+", default=["none", "int4"], help="the formats to compare")
    parser.add_argument("--steps", type=int, default=30, help="training steps")
    parser.add_argument("--test-examples", type=int, help="evaluate only the first examples")
    options = parser.parse_args()
    results = [measure(variant, options) for variant in options.variants]
    rows = [summarize(result, results[0]) for result in results]
    answer("quantized_experts", {"rows": rows}, table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
