"""Sample a dataset with `source: hub`. Of remote data, only the first rows of a few files are downloaded."""

from __future__ import annotations

import itertools
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from datasets import DatasetBuilder, ReadInstruction, load_dataset_builder

from moe_fragment.data.arrow_rows import table_rows
from moe_fragment.data.sampling.files import FileSampler
from moe_fragment.data.sampling.sample import RowSample, concatenate
from moe_fragment.data.spacing import spread
from moe_fragment.data.text_source import loading_options, split_files, split_names
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DomainConfig

_REMOTE_FILES = 4
_MIN_SLICE_ROWS = 100


def sample_hub(
    domain: DomainConfig, path: str, data_files: Sequence[str] | None, where: str, sampler: FileSampler
) -> RowSample:
    """Sample `domain.split` of the dataset at `path`. `where` is the recipe field to name in a `ConfigError`."""
    with (
        tempfile.TemporaryDirectory() as scratch,
        loading_options(path, domain.split, where, Path(scratch), data_files, domain.revision) as options,
    ):
        builder = None
        files = split_files(path, domain.name, options)
        if (
            Path(path, "state.json").expanduser().is_file() and files
        ):  # A saved `Dataset` stands for any split.
            files = {split_names(domain.split)[0]: files["train"]}
        available = list(files)
        if not files:
            if path == "csv":
                options["keep_default_na"] = False
            builder = load_dataset_builder(os.path.expanduser(path), domain.name, **options)
            available = list(map(str, builder.config.data_files or builder.info.splits or ()))
        samples = []
        for part in available if domain.split == "all" else domain.split.split("+"):
            (name,) = split_names(part)
            if name not in available:
                raise ConfigError(
                    f"{where}.split: the dataset has no split {name!r}, only {', '.join(available)}"
                )
            if builder is None:
                sample = sampler.sample(files[name], f"{where}.path")
            else:
                sample = _sample_stream(builder, name, sampler.limit, is_whole_split=data_files is None)
            samples.append(_slice(sample, name, part.strip()))
    return concatenate(samples, sampler.limit)


def _sample_stream(builder: DatasetBuilder, split: str, limit: int, *, is_whole_split: bool) -> RowSample:
    stream = builder.as_streaming_dataset(split)
    shards = spread(range(stream.num_shards), min(limit, _REMOTE_FILES))
    quota = limit // len(shards)
    rows = []
    is_complete = len(shards) == stream.num_shards
    for shard in shards:
        tables = stream.shard(stream.num_shards, shard).with_format("arrow").iter(quota)
        head = [row for table in itertools.islice(tables, 1) for row in table_rows(table)]
        is_complete = is_complete and len(head) < quota
        for number, row in enumerate(head, start=1):
            rows.append((f"file {shard + 1} of split {split}, row {number}", row))
    if is_complete:
        return RowSample(rows, len(rows))
    declared = (builder.info.splits or {}).get(split) if is_whole_split else None
    return RowSample(rows, declared.num_examples if declared and declared.num_examples else None)


def _slice(sample: RowSample, name: str, expression: str) -> RowSample:
    """Restrict the sample of the split `name` to a slice such as `train[:10%]`, or to the rows nearest to it."""
    if not sample.total or expression == name:
        return sample
    (span,) = ReadInstruction.from_spec(expression).to_absolute({name: round(sample.total)})
    density = len(sample.rows) / sample.total
    start = int(span.from_ * density)
    count = max(round((span.to - span.from_) * density), min(_MIN_SLICE_ROWS, span.to - span.from_))
    return RowSample(sample.rows[start : start + count], span.to - span.from_)
