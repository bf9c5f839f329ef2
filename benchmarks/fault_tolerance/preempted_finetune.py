"""The test loss of the reference model after a fine-tune on machines that are preempted.

`recipes/finetune.yaml` trains on DATA/train.jsonl with `join`, SeaweedFS and an empty directory for every machine.

* undisturbed: no failure.
* preempted: beta is preempted after a fifth of the steps, and alpha after two fifths. Both are replaced. After three
  quarters, beta is preempted again, and is replaced only once alpha has finished.

Each run is exported from the bucket, and plain transformers computes the loss of the answers in DATA/test.jsonl.
Results in the output directory are reused.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks import fleet
from moe_fragment.coordination import SECRET
from moe_fragment.export import export
from moe_fragment.observe.follow import read_tail
from moe_fragment.remote_storage.run_log import open_log
from moe_fragment.status import fleet_status
from tests.fleet.commands import Command, address_of, no_leaked_processes, until
from tests.s3 import BUCKET
from tests.seaweedfs import seaweedfs

CLUSTERS = ("alpha", "beta")
ADDRESS = f"s3://{BUCKET}/finetune"
LIMIT_S = 3600.0
BATCH = 16


class Machines:
    """The machines of one run."""

    def __init__(self, home: Path, data: Path, steps: int) -> None:
        self._home = home
        self._joins: dict[str, tuple[Command, Path]] = {}
        self.coordinator = Command(
            home, "moe-fragment", "coordinator", "--clusters", 2, "--heartbeat-timeout", "30 s", "--json"
        )
        domain = {
            "source": "files",
            "files": str(data / "train.jsonl"),
            "eval_files": str(data / "test.jsonl"),
        }
        self._arguments = [
            *("--coordinator", address_of(self.coordinator), "--grace-period", "10 min"),
            f"data.domains={json.dumps({'task': domain})}",
            "data.eval_sequences=2",
            "fabric.heartbeat_timeout=30 s",
            "train.epochs=null",
            f"train.steps={steps}",
            "train.eval_every=0",
            "train.checkpoint_every=5",
            "train.keep_global_batch_size=true",
            f"train.remote_storage=s3://{BUCKET}",
        ]

    def start(self, *clusters: str) -> None:
        """Start each of `clusters` in an empty directory."""
        for cluster in clusters:
            out = self._home / f"{cluster}-{secrets.token_hex(4)}"
            join = Command(
                self._home,
                "moe-fragment",
                "join",
                "finetune",
                cluster,
                *self._arguments,
                f"out={out}",
                cold=True,
            )
            self._joins[cluster] = (join, out / "finetune" / cluster)

    def preempt(self, cluster: str, step: int) -> None:
        """Send SIGTERM to a cluster once it has trained `step`, and wait until it has exited."""
        join, directory = self._joins[cluster]

        def has_reached() -> bool:
            assert join.process.poll() is None, join.output
            return any(row.get("step", 0) >= step for row in read_tail(directory, "metrics.jsonl", 2**14))

        until(has_reached, LIMIT_S, lambda: join.output)
        join.process.terminate()
        self.wait(cluster)

    def wait(self, *clusters: str) -> None:
        """Wait until each of `clusters` has exited with 0."""
        for cluster in clusters:
            join, _ = self._joins[cluster]
            assert join.wait(LIMIT_S) == 0, join.output
            fleet.say(f"{cluster} has exited; status names {fleet_status(ADDRESS)['checkpoint']}")


def train(home: Path, data: Path, steps: int, *, is_preempted: bool) -> dict[str, Any]:
    """Train one run, and export it from the bucket to `home/model`."""
    with seaweedfs(os.environ.__setitem__), no_leaked_processes(home):
        machines = Machines(home, data, steps)
        machines.start(*CLUSTERS)
        if is_preempted:
            machines.preempt("beta", steps // 5)
            machines.preempt("alpha", 2 * steps // 5)
            machines.start(*CLUSTERS)
            machines.preempt("beta", 3 * steps // 4)
            machines.wait("alpha")
            machines.start("beta")
        machines.wait(*CLUSTERS)
        machines.coordinator.process.terminate()
        events = open_log(ADDRESS).events.query("kind in ('left', 'resumed')")
        exported = export(ADDRESS, home / "model")
    history = [f"{event.cluster} {event.kind} at {event.step}" for event in events.itertuples()]
    return {"step": exported.step, "events": history, "warnings": exported.warnings}


@torch.no_grad()
def answer_losses(path: Path, chats: list[list[dict[str, str]]]) -> list[float]:
    """Return the summed loss of the last turn of each chat."""
    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(path, padding_side="right")
    losses = []
    for first in range(0, len(chats), BATCH):
        batch = chats[first : first + BATCH]
        prompts = [
            tokenizer.apply_chat_template(chat[:-1], add_generation_prompt=True, tokenize=False)
            for chat in batch
        ]
        texts = [
            prompt + chat[-1]["content"] + tokenizer.eos_token
            for prompt, chat in zip(prompts, batch, strict=True)
        ]
        inputs = tokenizer(texts, padding=True, return_tensors="pt")
        logits = model(**inputs).logits
        for row, prompt in enumerate(prompts):
            start = len(tokenizer(prompt)["input_ids"])
            end = int(inputs["attention_mask"][row].sum())
            targets = inputs["input_ids"][row, start:end]
            losses.append(
                float(
                    torch.nn.functional.cross_entropy(
                        logits[row, start - 1 : end - 1], targets, reduction="sum"
                    )
                )
            )
    return losses


def main() -> None:
    """Run what is missing in the output directory, and print the comparison."""
    parser = fleet.command_line("preempted_finetune", __doc__)
    parser.add_argument("data", type=Path, help="directory with train.jsonl and test.jsonl")
    parser.add_argument("out", type=Path, help="output directory")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--examples", type=int, default=200, help="number of test examples")
    options = parser.parse_args()
    os.environ[SECRET] = secrets.token_hex(16)
    lines = (options.data / "test.jsonl").read_text().splitlines()[: options.examples]
    rows = []
    losses = []
    for name in ("preempted", "undisturbed"):
        home = options.out.resolve() / name
        result = home / "result.json"
        if not result.exists():
            shutil.rmtree(home, ignore_errors=True)
            home.mkdir(parents=True)
            row = train(home, options.data.resolve(), options.steps, is_preempted=name == "preempted")
            result.write_text(json.dumps(row))
        row = json.loads(result.read_text())
        if len(row.get("losses", ())) != len(lines):
            row["losses"] = answer_losses(home / "model", [json.loads(line)["messages"] for line in lines])
            result.write_text(json.dumps(row))
        losses.append(torch.tensor(row.pop("losses")))
        rows.append({"run": name, "loss": float(losses[-1].mean()), **row})
    error = float((losses[0] - losses[1]).std()) / len(lines) ** 0.5
    if options.json:
        print(json.dumps({"runs": rows, "standard_error": error}))
        return
    columns = {
        "run": "{run}",
        "exported step": "{step}",
        "test loss per answer": "{loss:.3f}",
        "events": "{events}",
    }
    print(fleet.table(columns, rows))
    print(f"standard error of the difference: {error:.3f}")


if __name__ == "__main__":
    main()
