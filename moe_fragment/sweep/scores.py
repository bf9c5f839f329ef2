"""Scores the exported model of a sweep's run on the test examples, and stores the result in the run directory.

The stored scores hold no text. They are computed again if the test examples change.
"""

from __future__ import annotations

import gc
import hashlib
import json
import shutil
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import torch

from moe_fragment.data.batch import Batch
from moe_fragment.data.domains import ExampleDomain, open_domain
from moe_fragment.data.tokenizer import recorded_revisions, run_tokenizer
from moe_fragment.export import export
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DomainConfig, path_exists
from moe_fragment.settings.recipe import Recipe
from moe_fragment.sweep.config import Sweep, SweepJob
from moe_fragment.sweep.exact_match import Scores, load_for_scoring, score_examples

SCORES_FILE = "scores.json"
_DOMAIN = "test"


class ScoringError(RuntimeError):
    """Raised when a run cannot be exported, or transformers cannot load or run the export."""


def read_test_examples(recipe: Recipe, files: str, at_most: int) -> list[Batch]:
    """Tokenize up to `at_most` evenly spaced examples of `files` like the recipe's first dataset.

    Raises:
        ConfigError: the files are unreadable, have no answers, or have examples that exceed the sequence length.
    """
    if recipe.objective.uses_pairs:
        raise ConfigError("test_files: preference pairs have no single answer to match; remove this field")
    first = recipe.data.domain(next(iter(recipe.data.domains)))
    test = DomainConfig(
        source="files", files=files, eval_files=files, format=first.format, columns=first.columns
    )
    data = recipe.data.model_copy(update={"domains": {_DOMAIN: test}, "mixture": {}, "packing": False})
    tokenizer = run_tokenizer(data, recorded_revisions(recipe, recipe.model))
    try:
        domain = open_domain(data, _DOMAIN, recipe.fleet().names[0], 1, tokenizer)
    except ConfigError as error:
        reason = str(error).removeprefix(f"data.domains.{_DOMAIN}").removeprefix(".files").removeprefix(": ")
        raise ConfigError(f"test_files: {reason}") from None
    if not isinstance(domain, ExampleDomain):
        raise ConfigError(f"test_files: expected examples with answers, but {files} holds plain text")
    if domain.statistics["truncated"] or domain.statistics["dropped"]:
        raise ConfigError(
            f"test_files: some examples of {files} have no complete answer within {data.sequence_length} tokens; "
            "raise data.sequence_length, or remove them"
        )
    sequences = torch.from_numpy(domain.evaluation(at_most))
    return [Batch.of(sequence, tokenizer.eos_token_id) for sequence in sequences.split(1)]


def stored_scores(sweep: Sweep, job: SweepJob) -> Scores | None:
    """Return a job's scores on the sweep's current test examples, or None if it has none."""
    if sweep.config.test_files is None:
        return None
    fingerprint = _fingerprint(_examples(sweep, job))
    try:
        stored = json.loads((job.recipe.run_directory / SCORES_FILE).read_text(encoding="utf-8"))
    except FileNotFoundError, ValueError:  # An interrupted write leaves invalid JSON.
        return None
    return Scores(**stored["scores"]) if stored["examples"] == fingerprint else None


def needs_scores(sweep: Sweep, job: SweepJob) -> bool:
    """Return whether the sweep has test examples on which the job has not been scored."""
    return sweep.config.test_files is not None and stored_scores(sweep, job) is None


def discard_scores(job: SweepJob) -> None:
    """Delete the scores of a job that is about to be trained again."""
    (job.recipe.run_directory / SCORES_FILE).unlink(missing_ok=True)


def score_run(sweep: Sweep, job: SweepJob, *, quiet: bool = False) -> None:
    """Export a complete job, score the export, and store the result."""
    examples = _examples(sweep, job)
    run = job.recipe.run_directory
    try:
        scores = score_export(run, examples, quiet=quiet)
    except (RuntimeError, ValueError, MemoryError) as error:
        raise ScoringError(f"the exported model could not be scored: {error}") from error
    stored = {"examples": _fingerprint(examples), "scores": asdict(scores)}
    (run / SCORES_FILE).write_text(json.dumps(stored), encoding="utf-8")


def score_export(run: Path, examples: Sequence[Batch], *, quiet: bool = False) -> Scores:
    """Score the merged export of a run. The export is written next to the run, and deleted afterwards."""
    # The name is fixed, so that the next attempt removes what a killed process left behind.
    directory = run.with_name(f".{run.name}.export")
    shutil.rmtree(directory, ignore_errors=True)
    try:
        export(run, directory / "model", dtype="auto")
        return score_examples(load_for_scoring(directory / "model", quiet=quiet), examples, quiet=quiet)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        gc.collect()
        torch.cuda.empty_cache()  # The next run needs the devices.


def _examples(sweep: Sweep, job: SweepJob) -> list[Batch]:
    assert sweep.config.test_files is not None
    files = job.recipe.data.resolve(sweep.config.test_files)
    beside_sweep = str(sweep.path.parent / files)
    if not path_exists(files) and path_exists(beside_sweep):
        files = beside_sweep
    return read_test_examples(job.recipe, files, sweep.config.test_examples)


def _fingerprint(examples: Sequence[Batch]) -> str:
    digest = hashlib.sha256()
    for example in examples:
        digest.update(example.input_ids.numpy().tobytes())
        digest.update(example.labels.numpy().tobytes())
    return digest.hexdigest()
