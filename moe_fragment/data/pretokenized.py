"""Recognize and open data that is already tokenized: the output of `moe-fragment prepare --out`, or Megatron files."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tqdm import tqdm
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.examples import Examples, example_encoding
from moe_fragment.data.megatron import find_indexes, open_megatron
from moe_fragment.data.shards import MANIFEST, SHARD_NAME, Manifest, checksum
from moe_fragment.data.shared_cache import cache_folder
from moe_fragment.data.token_cache import text_encoding
from moe_fragment.data.token_files import TokenFiles
from moe_fragment.data.tokenizer import vocabulary_size
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import PATH_FIELDS, PREFERENCE, DataConfig, DomainConfig

_VERIFY_TOKENS = 1 << 22
_MISMATCHES = {
    "tokenizer": "another tokenizer than data.tokenizer",
    "chat_template": "another chat template",
    "data_files": "other data_files",
    "bos": "BOS tokens {stored}, but this run uses {wanted}",
}


@dataclass(frozen=True)
class PreparedShards:
    """A directory written by `moe-fragment prepare --out`. `where` is the recipe field that names it."""

    directory: Path
    manifest: Manifest
    where: str

    def open(
        self, config: DataConfig, tokenizer: PreTrainedTokenizerBase, bos: Sequence[int], *, verify: bool
    ) -> TokenFiles | Examples:
        """Return the tokens. With `verify`, also compare every shard with its checksum.

        Otherwise only a few shards are checked now, and each of the others before it is first read. Every rank opens
        the dataset, and a large corpus has thousands of shards.

        Raises:
            ConfigError: a shard is missing or damaged, or was tokenized with other settings.
        """
        directory, manifest, width = self.directory.absolute(), self.manifest, config.sequence_length + 1
        is_text = manifest.kind == "text"
        wanted = text_encoding(tokenizer, bos) if is_text else example_encoding(tokenizer, width)
        self.check_settings(manifest.encoding, wanted)
        with reading(self.where):
            manifest.check_sample(directory)
            if verify:
                manifest.check_files(directory)
                for shard in tqdm(manifest.shards, f"Verifying {self.where}", unit=" shards", delay=2):
                    checksum(directory / shard.name, shard.crc32)

        def check(number: int) -> None:
            with reading(self.where):
                manifest.shards[number].check(directory)

        if is_text:
            return TokenFiles(
                manifest.arrays(directory), vocabulary_size(tokenizer), self.where, manifest.source, check
            )
        return Examples(directory, manifest.lengths, manifest.key, self.where, check)

    def check_files(self) -> None:
        """Raise `ConfigError` if any shard is missing, or has the wrong size or file type."""
        with reading(self.where):
            self.manifest.check_files(self.directory)

    def check_settings(self, stored: Mapping[str, Any], wanted: Mapping[str, Any]) -> None:
        """Raise `ConfigError` if a setting in `wanted` has another value in `stored`."""
        for name, value in wanted.items():
            if stored.get(name) != value:
                template = _MISMATCHES.get(name, "{name} {stored!r}, but the recipe has {wanted!r}")
                difference = template.format(name=name, stored=stored.get(name), wanted=value)
                raise ConfigError(
                    f"{self.where}: {self.directory} was prepared with {difference}; use the original setting, or "
                    "run `moe-fragment prepare` on the raw data again"
                )


@dataclass(frozen=True)
class MegatronFiles:
    """Megatron datasets, given by their `.idx` files. `where` is the recipe field that names them."""

    indexes: list[Path]
    where: str

    def open(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase, *, verify: bool) -> TokenFiles:
        """Return the tokens. With `verify`, check every token id now instead of when training reads it."""
        with reading(self.where):
            tokens = open_megatron(
                self.indexes,
                vocabulary_size(tokenizer),
                tokenizer.eos_token_id,
                self.where,
                cache_folder(config.cache_dir),
                packing=config.packing,
            )
        if verify:
            label = f"Verifying {self.where}"
            with tqdm(desc=label, total=len(tokens), unit=" tokens", unit_scale=True, delay=2) as bar:
                for start in range(0, len(tokens), _VERIFY_TOKENS):
                    bar.update(len(tokens[start : start + _VERIFY_TOKENS]))
        return tokens


def find_pretokenized(
    config: DataConfig, name: str, field: str, pattern: str
) -> PreparedShards | MegatronFiles | None:
    """Return the tokenized data at the path or glob `pattern`, or None if there is none.

    `pattern` is the value of the recipe field `data.domains.<name>.<field>`.

    Raises:
        ConfigError: the shards are incomplete, or the dataset's other fields do not apply to them.
    """
    where, path, domain = f"data.domains.{name}.{field}", Path(pattern).expanduser(), config.domains[name]
    wanted = selection(config.domain(name), exclude_defaults=True) if field != "eval_files" else {}
    with reading(where):
        files = [path / MANIFEST] if os.path.isfile(path / MANIFEST) else _matches(path)
        directories = {file.parent for file in files if file.name == MANIFEST or SHARD_NAME.match(file.name)}
        if path in directories:
            shards = PreparedShards(path, Manifest.read(path), where)
            if PREFERENCE in (domain.format, shards.manifest.selection.get("format")):
                wanted["format"] = domain.format  # It selects the loss, so the shards cannot supply it.
            shards.check_settings(shards.manifest.selection, wanted)
            return shards
        if directories:
            raise ConfigError(
                f"{where}: {pattern!r} includes prepared shards; name exactly their directory, such as "
                f"{max(directories)}, or a path without them"
            )
        if field == "path" or not (indexes := find_indexes(files)):
            return None
    if domain.row_format not in ("auto", "text"):
        raise ConfigError(f"data.domains.{name}.format: Megatron files have no loss masks; remove this field")
    return MegatronFiles(indexes, where)


def selection(domain: DomainConfig, *, exclude_defaults: bool = False) -> dict[str, Any]:
    """Return the fields that select a dataset's rows and columns, such as `split` and `text_column`."""
    unrelated = {"source", "weight", "streaming", *PATH_FIELDS}
    fields = domain.model_dump(mode="json", exclude=unrelated, exclude_defaults=exclude_defaults)
    if not domain.columns:
        fields.pop("columns", None)
    if fields.get("data_files"):  # URLs can contain credentials, and manifests are copied to other sites.
        fields["data_files"] = stable_hash(fields["data_files"])
    return fields


def _matches(path: Path) -> list[Path]:
    """List the files that a path or glob matches. If it matches only directories, list everything below them."""
    try:
        matches = [path] if path.exists() else list(map(Path, glob.iglob(str(path), recursive=True)))
        return list(filter(Path.is_file, matches)) or [
            match / name for match in matches for name in glob.iglob("**", root_dir=match, recursive=True)
        ]
    except OSError:  # the readers of raw data report it
        return []


@contextmanager
def reading(where: str) -> Iterator[None]:
    """Turn errors of tokenized files into a `ConfigError` that names the recipe field `where`."""
    try:
        yield
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(
            f"{where}: {error}; copy the directory again, or rerun the `moe-fragment prepare` command that wrote it"
        ) from None
    except OSError as error:
        raise ConfigError(f"{where}: {error.filename} cannot be read ({error.strerror or error})") from None
