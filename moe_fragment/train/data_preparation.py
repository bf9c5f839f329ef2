"""Tokenize or verify the datasets of a recipe ahead of its run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

from moe_fragment.data.corpora.preparation import prepare_corpus
from moe_fragment.data.corpora.source import Corpus
from moe_fragment.data.domains import ExampleDomain, Preparation, open_domain
from moe_fragment.data.pretokenized import find_pretokenized
from moe_fragment.data.tokenizer import recorded_revisions, run_tokenizer
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import FILE_FORMATS, path_exists
from moe_fragment.settings.recipe import Recipe


def prepare_data(
    recipe: Recipe, *, workers: int, out: Path | None = None, cluster: str | None = None
) -> Iterator[dict[str, Any]]:
    """Tokenize each dataset of a recipe, or verify it if it is already tokenized. Yield one report per dataset.

    Args:
        out: the directory for the shards. Default: the token cache, which built-in datasets always use.
        cluster: prepare only what this cluster reads. Default: all datasets that are available on this host.

    Yields:
        `name`, `status` (`tokenized`, `verified` or `skipped`), `summary`, and the recipe `overrides` that select the
        shards in `out`. Unless skipped, also `fingerprint`, the number of training `sequences` and `tokens`, and the
        `findings` of `ContentReport`.

    Raises:
        ConfigError: data is missing or malformed, or the shards cannot be written.
    """
    config, names = recipe.data, recipe.fleet().names
    if cluster is not None and cluster not in names:
        raise ConfigError(f"--cluster: unknown cluster {cluster!r}, expected one of {', '.join(names)}")
    readers = {name: _local_readers(recipe, name, cluster) for name in config.domains}
    if cluster is None and not any(readers.values()):
        raise ConfigError(
            "data.domains: no dataset is on this host; check the paths, or run the command where the data is"
        )
    if out is not None:
        out = out.expanduser().resolve()
        _check_outside_data(recipe, out)
    tokenizer = run_tokenizer(config, recorded_revisions(recipe, recipe.model))
    for name, users in config.users(names).items():
        if name in config.streamed:
            yield {"name": name, "status": "skipped", "summary": "streamed during training", "overrides": {}}
            continue
        if not readers[name]:
            reason = f"not read by cluster {cluster}" if cluster else "not on this host"
            yield {"name": name, "status": "skipped", "summary": reason, "overrides": {}}
        for reader in readers[name][: 1 if out else None]:
            if config.has_corpora:
                yield _prepare_corpus(Corpus(config, name, reader, tokenizer), name, workers, out)
                continue
            paths = config.paths(name, reader)
            raw = [field for field, path in paths.items() if not find_pretokenized(config, name, field, path)]
            targets = {
                field: out / quote(name, safe="") / ("eval" if field == "eval_files" else "train")
                for field in raw
                if out
            }
            domain = open_domain(
                config, name, reader, len(users), tokenizer, preparation=Preparation(workers, targets)
            )
            if isinstance(domain, ExampleDomain):
                tokens, summary = domain.statistics["tokens"], domain.summary()
            else:
                tokens = domain.train * (config.sequence_length + 1)
                summary = f"{domain.train:,} training sequences ({tokens:,} tokens) and {domain.held_out:,} held out"
            yield {
                "name": name,
                "status": "verified" if paths and not raw else "tokenized",
                "summary": summary,
                "overrides": {f"data.domains.{name}.{field}": str(path) for field, path in targets.items()},
                "fingerprint": domain.fingerprint,
                "sequences": domain.train,
                "tokens": tokens,
                "findings": domain.report.findings(),
            }


def _prepare_corpus(corpus: Corpus, name: str, workers: int, out: Path | None) -> dict[str, Any]:
    """A run needs no cache of a corpus, so without `out` it is only checked."""
    folders = {"files": "train", "eval_files": "eval"}
    targets = {field: out / quote(name, safe="") / folder for field, folder in folders.items() if out}
    tokens = prepare_corpus(corpus, workers, targets)
    overrides = {f"data.domains.{name}.{field}": str(path) for field, path in targets.items()}
    return {
        "name": name,
        "status": "tokenized" if out else "verified",
        "summary": f"{tokens:,} training tokens",
        "overrides": overrides,
        "fingerprint": corpus.record.fingerprint,
        "sequences": tokens // corpus.width,
        "tokens": tokens,
        "findings": [],
    }


def _local_readers(recipe: Recipe, name: str, cluster: str | None) -> list[str]:
    """Return one cluster for each copy of the dataset `name` that this host should prepare."""
    readers = recipe.data_readers()[name]
    if cluster is not None:
        return [cluster] if cluster in readers else []
    local = {member.name for member in recipe.fleet().clusters if member.is_local}
    copies = {}
    for reader in readers:
        paths = recipe.data.paths(name, reader)
        on_disk = [
            path
            for field, path in paths.items()
            if "://" not in path and (field != "path" or path.startswith(("/", ".", "~")))
        ]
        if paths.get("path") in FILE_FORMATS:
            on_disk += [path for path in recipe.data.data_files(name, reader) or () if "://" not in path]
        if reader in local or all(map(path_exists, on_disk)):
            copies[tuple(paths.values())] = reader
    return list(copies.values())


def _check_outside_data(recipe: Recipe, out: Path) -> None:
    for name, readers in recipe.data_readers().items():
        for field, path in (item for reader in readers for item in recipe.data.paths(name, reader).items()):
            if (out / name).is_relative_to(Path(path).expanduser().resolve()):
                raise ConfigError(
                    f"--out: the shards would be written into {path}, which data.domains.{name}.{field} reads; "
                    "choose another directory"
                )
