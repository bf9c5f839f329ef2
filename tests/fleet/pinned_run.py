"""A pre-training run from `init`, with pinned experts on ssh sites, and what an operator can see of it."""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import torch
from safetensors.torch import load_file

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.export.checkpoints import whole_state
from moe_fragment.observe import RunLog
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.settings.recipe import Recipe
from tests.backups import latest_backup
from tests.data.corpora.layouts import lines, write
from tests.data.corpora.reading import Fleet, documents
from tests.fleet.commands import until
from tests.fleet.ssh_sites import Sites, running_sites
from tests.warm import warm

NAME = "new"
HOSTS = ("north", "east", "south", "west")
SPARE = "spare"
BATCH = 16


class PinnedRun:
    """The run `NAME`, which is too long to end by itself. `hosts` has the site of each cluster."""

    def __init__(
        self, sites: Sites, hosts: tuple[str, ...], documents_per_source: int, *overrides: str
    ) -> None:
        self.sites = sites
        self.home = sites.home
        self.directory = self.home / "runs" / NAME
        self._ledger = self.home / "ledger"
        self._ledger.mkdir()
        self._records: list[dict] = []
        self._offsets: Counter[Path] = Counter()
        for source in ("web", "books"):
            texts = documents(source, documents_per_source)
            write(self.home / source / "text.jsonl", lines({"text": text} for text in texts))
        sites.run(
            *("init", NAME, "--data", "web", "--data", "books", "--size", "2M"),
            *(f"--cluster=ssh:{host}:cpu" for host in hosts),
            *("placement.policy=even", "train.epochs=1000", f"train.global_batch_size={BATCH}"),
            *("train.warmup_steps=20", *overrides),
        )
        self.hosts = {cluster.name: cluster.hosts[0].host for cluster in self.recipe.fleet().clusters}

    @property
    def recipe(self) -> Recipe:
        return Recipe.load(self.home / NAME)

    def start(self, *words: object) -> None:
        """Start a command that trains, by default `launch`."""
        self.command = self.sites.start(*words or ("launch", NAME))

    def stop(self) -> None:
        self.command.process.send_signal(signal.SIGINT)
        assert self.command.wait() == 130, self.command.output

    def set_idle(self, is_idle: bool) -> None:
        """Make the steps slow and cheap, or run them at full speed."""
        (self._ledger / "idle").touch() if is_idle else (self._ledger / "idle").unlink(missing_ok=True)

    def wait(self, ready, what: str, within_s: float = 400.0):
        """Wait until `ready()` is true, and return its value. The latest command must not exit meanwhile."""
        process = self.command.process
        result = until(
            lambda: process.poll() is not None or ready(), within_s, lambda: f"{what}\n{self.command.output}"
        )
        assert process.poll() is None, self.command.output
        return result

    def records(self) -> list[dict]:
        """Return what `step_ledger` has recorded so far."""
        for path in self._ledger.glob("*.jsonl"):
            with path.open("rb") as file:
                file.seek(self._offsets[path])
                complete = file.read().rpartition(b"\n")[0]
            self._offsets[path] += len(complete) + bool(complete)
            self._records += map(json.loads, complete.splitlines())
        self._records.sort(key=lambda record: record["time"])
        return self._records

    def commits(self, since_s: float = 0.0) -> list[dict]:
        return [record for record in self.records() if "members" in record and record["time"] > since_s]

    def wait_for_steps(self, clusters=None, count: int = 3) -> list[dict]:
        """Wait for further steps of exactly these clusters, by default all, and return their records."""
        since_s = max((record["time"] for record in self.records()), default=0.0)
        members = sorted(clusters or self.hosts)

        def enough():
            found = [record for record in self.commits(since_s) if sorted(record["members"]) == members]
            return found if len(found) >= count * len(members) else None

        return self.wait(enough, f"waiting for steps of {members}")

    def on_site(self, cluster: str) -> Path:
        """Return a cluster's run directory on its own disk."""
        return self.sites[self.hosts[cluster]].disk / "runs" / NAME / cluster

    def backup_step(self, cluster: str) -> int:
        """Return the newest step of a cluster's experts that is intact on another site, or 0."""
        backups = (latest_backup(self.on_site(holder), cluster) for holder in self.hosts if holder != cluster)
        return max((backup.manifest.step for backup in backups if backup), default=0)

    def wait_for_backups(self) -> None:
        """Wait until every cluster's newest checkpoint has its experts on two sites."""

        def is_redundant(cluster):
            return 0 < max(saved_steps(self.on_site(cluster)), default=0) == self.backup_step(cluster)

        self.wait(lambda: all(map(is_redundant, self.hosts)), "waiting for the backups")

    def final_checkpoints(self) -> dict[str, Checkpoint]:
        directories = {cluster: self.on_site(cluster) for cluster in self.hosts}
        return {
            name: Checkpoint(checkpoint_path(each, saved_steps(each)[-1]))
            for name, each in directories.items()
        }

    def trained_sequences(self) -> tuple[Counter[str], int]:
        """Return the sequences in the steps of the final history, and how many more were in its skipped steps."""
        reads = {}
        steps = {}
        for record in self.records():
            if "read" in record:
                reads[record["step"], record["cluster"]] = record["read"]
            else:
                sequences = [each for name in record["members"] for each in reads[record["step"], name]]
                steps[record["step"]] = (record["applied"], sequences)
        last = self.commits()[-1]["step"]
        history = [steps[step] for step in range(1, last + 1)]
        trained = Counter(each for is_applied, sequences in history if is_applied for each in sequences)
        return trained, sum(len(sequences) for is_applied, sequences in history if not is_applied)

    def planned_sequences(self, epochs: int) -> Counter[str]:
        """Return the sequences that one process reads in these epochs."""
        sequences = Fleet(self.recipe.data, {"solo": 50}, epochs=epochs).finish()
        return Counter(
            hashlib.md5(repr(tokens).encode()).hexdigest() for *_, tokens in sequences if tokens[1:]
        )

    def finish(self) -> int:
        """Train the stopped run to the end of an epoch, and return the number of epochs."""
        self.set_idle(False)
        lanes = next(iter(self.final_checkpoints().values())).manifest.data_state["ledger"]["lanes"]
        every_lane = [lane for source in lanes["sources"] for lane in source["lanes"] if lane["length"]]
        epochs = math.floor(max(lane["frontier"] / lane["length"] for lane in every_lane)) + 1
        self.sites.run("launch", NAME, f"train.epochs={epochs}")
        return epochs

    def check_data(self, epochs: int) -> int:
        """Check that no sequence was repeated, and that the run reports all that it lacks. Return their number."""
        trained, _ = self.trained_sequences()
        planned = self.planned_sequences(epochs)
        assert not trained - planned
        untrained = (planned - trained).total()
        assert RunLog(self.directory).summary().get("untrained_samples", 0) == untrained
        return untrained

    def check_export(self, expected: dict[str, torch.Tensor] | None = None) -> None:
        """Export the run, and compare its weights with `expected`, by default the sites' last checkpoints."""
        expected = expected or whole_state(self.final_checkpoints())
        self.sites.run("export", f"runs/{NAME}", "--out", "model", "--dtype", "fp32")
        exported = load_file(self.home / "model" / "model.safetensors")
        assert _sorted_values(exported).equal(_sorted_values(expected))


def _sorted_values(state: dict[str, torch.Tensor]) -> torch.Tensor:
    """Return a model's values in an order that does not depend on how a format names and splits its tensors."""
    return torch.cat([tensor.flatten().float() for tensor in state.values()]).unique()


@contextlib.contextmanager
def pinned_run(home: Path, clusters: int, documents_per_source: int, *overrides: str) -> Iterator[PinnedRun]:
    """Provide a new run on the first `clusters` of `HOSTS`. The site `SPARE` is running too."""
    variables = {**warm("tests.fleet.step_ledger"), "STEP_LEDGER": str(home / "ledger")}
    with running_sites(home, (*HOSTS[:clusters], SPARE), **variables) as sites:
        run = PinnedRun(sites, HOSTS[:clusters], documents_per_source, *overrides)
        try:
            yield run
        except BaseException:
            with contextlib.suppress(AttributeError):
                run.command.process.kill()
            raise
