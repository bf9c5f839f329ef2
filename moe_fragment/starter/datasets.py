"""Decides how the datasets of `init --data` are read, and describes a mixture of corpora."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import huggingface_hub

from moe_fragment.data.corpora.encoding import content_hash
from moe_fragment.data.corpora.probes import probe
from moe_fragment.data.corpora.source_files import NotACorpusError, SourceFiles
from moe_fragment.data.text_source import error_reason
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import CORPUS, HUB_PREFIX
from moe_fragment.starter.data_option import DataOption
from moe_fragment.starter.plan import default_fields
from moe_fragment.starter.proposal import Proposal, count_steps
from moe_fragment.starter.request import Request
from moe_fragment.train.preflight.data_lengths import corpus_passes
from moe_fragment.units import format_count, format_rate, format_size

_TOKENS_PER_CORE_S = 3e5
"""What one core tokenizes; see `benchmarks.data.corpus_reading`."""
_LARGE_CORPUS_BYTES = 5e7
_LARGE_CORPUS_FRACTION = 0.01
"""Held-out documents are found by scanning, so a smaller fraction would delay the start."""
_COMPARED_PROBES = 16
_OTHER_FIELDS = ("source", "format", "columns", "path", "split", "data_files", "streaming")


class _NotCorporaError(Exception):
    """The datasets must be read in another way. The message says why."""


def with_datasets(request: Request, options: Sequence[DataOption]) -> Request:
    """Return the request with its datasets. Plain text on which all weights are trained is read as corpora.

    Raises:
        ConfigError: a dataset cannot be read in the way that the run needs.
    """
    remote = [option.given for option in options if "://" in option.location]
    as_corpora = replace(request, data={option.name: _fields(option, CORPUS) for option in options})
    try:
        sources = _open_corpora(as_corpora, options, is_required=bool(remote))
    except _NotCorporaError as error:
        if remote:
            raise ConfigError(
                f"--data: {remote[0]} is not local, so it must be a corpus, but {error}"
            ) from None
        return replace(request, data={option.name: _fields(option, "files") for option in options})
    sizes = [source.size_bytes for source in sources if not source.validation]
    held_out = (
        {"eval_fraction": _LARGE_CORPUS_FRACTION} if min(sizes, default=0) > _LARGE_CORPUS_BYTES else {}
    )
    return replace(
        request,
        data={option.name: _pinned(_fields(option, CORPUS), option) for option in options},
        data_fields={**request.data_fields, **held_out},
    )


def _fields(option: DataOption, source: str) -> dict[str, Any]:
    weight = {} if option.weight is None else {"weight": option.weight}
    return {"source": source, "files": option.location, **weight}


def _open_corpora(request: Request, options: Sequence[DataOption], *, is_required: bool) -> list[SourceFiles]:
    """List the datasets as corpora. Raise `_NotCorporaError` if they are not, or if the run cannot use corpora."""
    domains = [f"data.domains.{option.name}" for option in options]
    overridden = [f"{domain}.{field}" for domain in domains for field in _OTHER_FIELDS]
    if request.replaces("data", "data.domains", *domains) or request.sets("data.columns", *overridden):
        raise _NotCorporaError("the overrides of `data` rule that out")
    fields = default_fields(request)
    try:
        recipe = request.build(fields)
    except ConfigError as error:
        raise _NotCorporaError(f"the recipe is then invalid: {error}") from None
    if not is_required and (recipe.model.lora is not None or recipe.model.adapter is not None):
        raise _NotCorporaError("an adapter is trained")
    sources = []
    for option in options:
        try:
            sources.append(SourceFiles(recipe.data, option.name, recipe.fleet().names[0]))
            sources[-1].open(sources[-1].largest)
        except NotACorpusError:
            raise _NotCorporaError(
                f"{option.given} holds examples for fine-tuning; download it first"
            ) from None
        except ConfigError as error:
            if option.location.startswith(HUB_PREFIX) and not option.given.startswith(HUB_PREFIX):
                raise ConfigError(
                    f"--data: no file matches {option.given!r}, and it is not a readable hub dataset either ({error})"
                ) from None
            if request.model is None or is_required:
                raise
            raise _NotCorporaError(str(error)) from None
    if not is_required and any(map(has_one_document, sources)):
        raise _NotCorporaError("no whole document can be held out")
    return sources


def has_one_document(source: SourceFiles) -> bool:
    """Return whether a source without a validation split is one short text, or copies of it."""
    if source.validation:
        return False
    hashes: set[int] = set()
    for found in itertools.islice(probe(source, source.train), _COMPARED_PROBES):
        hashes.update(map(content_hash, found.documents))
        if len(hashes) > 1:
            return False
    return len(hashes) == 1


def _pinned(fields: dict[str, Any], option: DataOption) -> dict[str, Any]:
    """Add the current commit of a dataset on the hub."""
    repository = "/".join(option.location.removeprefix(HUB_PREFIX).split("/")[:2])
    if not option.location.startswith(HUB_PREFIX) or "@" in repository:
        return fields
    try:
        return fields | {"revision": huggingface_hub.dataset_info(repository, expand=["sha"]).sha}
    except Exception as error:  # Hub and network errors have no common base.
        raise ConfigError(
            f"--data: the commit of {repository} cannot be found ({error_reason(error)})"
        ) from None


def describe_corpora(proposal: Proposal) -> Iterator[str]:
    """Yield the lines of `init`'s summary for each corpus, and for what reading them takes."""
    row = proposal.row
    sample = proposal.sample
    assert row is not None
    assert sample is not None
    steps = count_steps(proposal.recipe, row) or 1
    passes = corpus_passes(proposal.recipe, sample, steps)
    read = {name: passes[name] * corpus.tokens for name, corpus in sample.corpora.items()}
    shares = {name: tokens / sum(read.values()) for name, tokens in read.items()}
    for name, corpus in sample.corpora.items():
        size = f"about {format_count(corpus.tokens)} tokens in {format_size(corpus.size_bytes)}"
        share = f", {100 * shares[name]:.3g}% of the batch" if len(shares) > 1 else ""
        yield f"corpus  {name}: {size}{share}, {format_count(passes[name])} passes"
    needs = "read and tokenized during training, without a copy on disk"
    if not proposal.unknown_speeds:
        batches = row.candidate.batches
        tokens_per_s = row.tokens_per_step / row.prediction.step_s
        tokens_per_s *= max(batches) / sum(batches) if row.candidate.mode.splits_batch else 1
        text_share = sum(share for name, share in shares.items() if not sample.corpora[name].is_tokenized)
        cores = max(1, math.ceil(tokens_per_s * text_share / _TOKENS_PER_CORE_S))
        needs += f"; a cluster's first host needs up to {cores} spare core{'s' * (cores > 1)}"
        fetched = [
            shares[name] * corpus.size_bytes / corpus.tokens
            for name, corpus in sample.corpora.items()
            if corpus.is_remote
        ]
        if fetched:
            needs += f", and downloads {format_rate(tokens_per_s * sum(fetched))}"
    yield f"reading {needs}"
