"""Validate and preview a recipe's data before training: counts, and one rendered example with its loss mask."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.batch import NO_LOSS, TOKEN_BITS
from moe_fragment.data.corpora.source import Corpus
from moe_fragment.data.domains import ExampleDomain, is_plain_text, open_domain, read_datasets
from moe_fragment.data.examples import split_examples
from moe_fragment.data.lengths import sample_domain
from moe_fragment.data.pretokenized import PreparedShards, find_pretokenized
from moe_fragment.data.report import describe_finding
from moe_fragment.data.sampling.domain import check_local_text, is_local
from moe_fragment.data.shared_cache import cache_folder
from moe_fragment.data.streaming.domain import StreamedDomain
from moe_fragment.data.text_source import has_supervised_rows
from moe_fragment.data.tokenizer import recorded_revisions, run_tokenizer
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig, path_exists
from moe_fragment.settings.epochs import steps_for_epochs, total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.streams import recorded_commits

_SHOWN_CHARACTERS = 1000
_REMOTE_ROWS = 200


def preview(recipe: Recipe, clusters: Sequence[str] | None = None) -> dict[str, Any]:
    """Validate and describe the data that is on this host.

    Supervised data is tokenized in full, into the cache that the run uses. Plain text can be very large, so it is
    tokenized only if `train.epochs` needs its size.

    Args:
        clusters: the clusters whose data must be on this host; default: the clusters that `launch` starts here.

    Returns:
        `steps` (None if it depends on data elsewhere) and `domains`, with one entry per dataset in `data.domains`.
        Each domain has `name`, `clusters` and `summary`, and the `findings` of `ContentReport` if it was checked.
        Supervised domains also have `ExampleDomain.statistics` and an `example`: a list of spans, each with its `text`,
        its number of `tokens`, and whether it counts towards the `loss`. In a preference pair, spans with a loss name
        their `answer`.

    Raises:
        ConfigError: data is missing or malformed.
    """
    if clusters is None:
        clusters = [cluster.name for cluster in recipe.fleet().clusters if cluster.is_local]
    tokenizer = run_tokenizer(recipe.data, recorded_revisions(recipe, recipe.model))
    domains = []
    for name, readers in recipe.data_readers().items():
        local_readers = [reader for reader in readers if reader in clusters] or [
            reader for reader in readers if all(map(_is_reachable, recipe.data.paths(name, reader).values()))
        ]
        copies = {tuple(recipe.data.paths(name, reader).values()): reader for reader in local_readers}
        descriptions = [_describe(recipe, name, reader, tokenizer) for reader in copies.values()]
        elsewhere = {"summary": "not on this host; run `moe-fragment doctor` at its site to check it"}
        domains.append(
            {"name": name, "clusters": readers, **(descriptions[0] if descriptions else elsewhere)}
        )
    steps = total_steps(recipe) or None
    if recipe.train.epochs and all("sequences" in domain for domain in domains):
        steps = steps_for_epochs(recipe, {domain["name"]: domain["sequences"] for domain in domains})
    return {"steps": steps, "domains": domains}


def data_errors(recipe: Recipe, clusters: Sequence[str]) -> list[str]:
    """Validate the datasets that `clusters` train on, and return the error messages.

    Datasets whose files cannot be accessed from this host are skipped.
    """
    try:
        tokenizer = run_tokenizer(recipe.data, recorded_revisions(recipe, recipe.model))
    except ConfigError as error:
        return [str(error)]
    errors = []
    for name, readers in recipe.data_readers().items():
        copies = {
            tuple(recipe.data.paths(name, reader).values()): reader
            for reader in readers
            if reader in clusters
        }
        for paths, reader in copies.items():
            try:
                if not all(map(_is_accessible, paths)):
                    continue
                if not _reason_to_skip(recipe, name, reader):
                    _describe(recipe, name, reader, tokenizer)
                elif name not in recipe.data.streamed:
                    check_local_text(recipe.data, name, reader)
            except ConfigError as error:
                errors.append(str(error))
    return errors


def print_preview(report: Mapping[str, Any]) -> None:
    """Print the result of `preview`. Text is quoted, so that whitespace and control characters are visible."""
    console = Console(soft_wrap=True)
    for domain in report["domains"]:
        console.print(
            Text(f"Dataset {domain['name']} ({', '.join(domain['clusters'])}): {domain['summary']}.")
        )
        for finding in domain.get("findings", ()):
            console.print(Text(f"  Note: {describe_finding(finding)}.", "yellow"))
        for note in domain.get("notes", ()):
            console.print(Text(f"  Note: {note}.", "yellow"))
        for run in domain.get("example", ()):
            text, half = run["text"], _SHOWN_CHARACTERS // 2
            pieces = [text] if len(text) <= _SHOWN_CHARACTERS else [text[:half], text[-half:]]
            label, style = (run.get("answer", "loss"), "green") if run["loss"] else ("no loss", "dim")
            console.print(
                Text(f"  {label:8}{run['tokens']:5} tokens  {' ... '.join(map(repr, pieces))}", style)
            )
    if report["steps"] is None:
        console.print(
            "The number of steps depends on data at other sites, and is computed when the run starts."
        )
    else:
        console.print(f"The run has {report['steps']:,} steps.")


def _is_reachable(location: str) -> bool:
    return "://" in location or path_exists(location)


def _is_accessible(pattern: str) -> bool:
    try:
        if (path := Path(pattern).expanduser()).is_file():
            with path.open("rb") as file:
                file.read(1)
    except OSError:
        return False
    return _is_reachable(pattern)


def _describe(recipe: Recipe, name: str, cluster: str, tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
    config = recipe.data
    users = config.users(recipe.fleet().names)[name]
    if config.has_corpora:
        corpus = Corpus(config, name, cluster, tokenizer)
        return {
            "summary": corpus.summary(),
            "sequences": corpus.record.sequences,
            "notes": corpus.notes(),
            "settings": corpus.record.corpus and corpus.record.corpus.settings,
        }
    if name in config.streamed:  # Opening a stream lists its files and reads the held-out documents.
        commit = recorded_commits(recipe, cluster).get(name)
        stream = StreamedDomain(config, name, cluster, users, tokenizer, revision=commit)
        return {
            "summary": f"plain text, streamed from {len(stream.files.urls):,} file(s) during training",
            "findings": stream.report.findings(),
        }
    for field, path in config.paths(name, cluster).items():
        if isinstance(shards := find_pretokenized(config, name, field, path), PreparedShards):
            shards.check_files()  # Training checks most shards only when it reads them.
    if not recipe.train.epochs and (reason := _reason_to_skip(recipe, name, cluster)):
        return _describe_sample(config, name, cluster, reason, tokenizer)
    domain = open_domain(config, name, cluster, len(users), tokenizer)
    if not isinstance(domain, ExampleDomain):
        report = domain.report if domain.report.counts else check_local_text(config, name, cluster)
        return {
            "summary": f"plain text in {domain.train:,} training sequences",
            "sequences": domain.train,
            "fingerprint": domain.fingerprint,
            "findings": report.findings(),
        }
    first = next(filter(len, domain.examples))
    if config.has_pairs:
        chosen, rejected = (_spans(tokens.tolist(), tokenizer) for tokens in split_examples(first))
        example = [
            span | {"answer": answer} if span["loss"] else span
            for answer, spans in (("chosen", chosen), ("rejected", rejected[1:]))  # both have the same prompt
            for span in spans
        ]
    else:
        example = _spans(first.tolist(), tokenizer)
    return {
        "summary": domain.summary(),
        **domain.statistics,
        "fingerprint": domain.fingerprint,
        "example": example,
        "findings": domain.report.findings(),
    }


def _spans(tokens: Sequence[int], tokenizer: PreTrainedTokenizerBase) -> list[dict[str, Any]]:
    """Decode each run of tokens with or without a loss."""
    spans = []
    for has_loss, run in itertools.groupby(tokens, lambda token: not token & NO_LOSS):
        ids = [token & TOKEN_BITS for token in run]
        text = tokenizer.decode(ids, clean_up_tokenization_spaces=False)
        spans.append({"text": text, "tokens": len(ids), "loss": has_loss})
    return spans


def _describe_sample(
    config: DataConfig, name: str, cluster: str, summary: str, tokenizer: PreTrainedTokenizerBase
) -> dict[str, Any]:
    """Check a sample of a dataset that the preview does not tokenize."""
    if is_local(config, name, cluster):
        return {"summary": summary, "findings": check_local_text(config, name, cluster).findings()}
    try:
        sample = sample_domain(config, name, tokenizer, _REMOTE_ROWS, cluster)
    except ConfigError as error:
        if error.__cause__ is None:
            raise
        # The download failed. The run may still find the dataset in its cache, or have other credentials.
        return {"summary": f"{summary}. Its rows could not be sampled: {error}"}
    return {"summary": summary, "findings": sample.report.findings()}


def _reason_to_skip(recipe: Recipe, name: str, cluster: str) -> str | None:
    """Return the reason why the preview skips dataset `name`, or None if the dataset should be tokenized.

    The preview skips untokenized plain text, and datasets whose format is unknown until they are downloaded.
    """
    config, plain = recipe.data, "plain text, with a loss on every token"
    domain, paths = config.domain(name), config.paths(name, cluster)
    if config.has_corpora:
        return None  # Opening it reads only a sample.
    if domain.streaming:
        return "plain text, streamed during training"
    if domain.source == "builtin":
        return plain
    if find_pretokenized(config, name, *next(iter(paths.items()))):
        return None
    if domain.source == "files":
        where = f"data.domains.{name}.files"
        return (
            None
            if has_supervised_rows(paths["files"], domain.text_column, domain.row_format, where)
            else plain
        )
    if domain.row_format != "auto":
        return plain if domain.row_format == "text" else None
    if not is_local(config, name, cluster):
        return "downloaded when the run starts; set its `format` to download and check it now"
    dataset, *_ = read_datasets(config, name, cluster, cache_folder(config.cache_dir))
    return plain if is_plain_text(dataset) else None
