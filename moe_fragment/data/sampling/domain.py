"""Sample the rows of a recipe's dataset, and check plain text, which can be too large to check in full."""

from __future__ import annotations

import math
from collections.abc import Collection
from pathlib import Path

from moe_fragment.data.formats import row_text
from moe_fragment.data.plain_text import NotText
from moe_fragment.data.pretokenized import find_pretokenized
from moe_fragment.data.report import ContentReport, unused_beside_text
from moe_fragment.data.rows import is_header
from moe_fragment.data.sampling.files import PARSED_BYTES, FileSampler
from moe_fragment.data.sampling.hub import sample_hub
from moe_fragment.data.sampling.published import find_layout_problems
from moe_fragment.data.sampling.sample import Excerpt, RowSample
from moe_fragment.data.text_source import directory_files, is_saved, matching_files
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import FILE_FORMATS, DataConfig, path_exists

_CHECKED_ROWS = 2000
_CHECK_SHARE = 1 / 8  # of the sampler's budget, because every launch checks
_TRIAL_ROWS = 64
_TEXT_FILES = 4096


def sample_rows(
    data: DataConfig, name: str, cluster: str, field: str, limit: int, share: float = 1.0
) -> RowSample:
    """Sample the rows that `cluster` reads from `data.domains.<name>.<field>`, with `share` of the usual budget."""
    domain = data.domain(name)

    def is_wanted(columns: Collection[str]) -> bool:
        return (domain.text_column in columns and not domain.columns) or is_header(
            columns, domain.mapped_columns
        )

    return _sample(data, name, cluster, field, FileSampler(limit, domain.text_column, is_wanted, share))


def sample_text(data: DataConfig, name: str, cluster: str, field: str, characters: int) -> list[str]:
    """Return about `characters` of plain text from across a dataset, or all of it. See also `sample_rows`."""
    column = data.domain(name).text_column

    def read(rows: int, share: float) -> list[str]:
        sampler = FileSampler(
            rows,
            column,
            lambda columns: column in columns,
            share,
            min(rows, _TEXT_FILES),
            has_long_excerpts=True,
        )
        sample = _sample(data, name, cluster, field, sampler)
        return [
            row.text if isinstance(row, Excerpt) else row_text(row, column, at) or ""
            for at, row in sample.rows
        ]

    trial = read(_TRIAL_ROWS, _CHECK_SHARE)
    mean = max(1.0, sum(map(len, trial)) / max(1, len(trial)))
    return read(max(_TRIAL_ROWS, math.ceil(characters / mean)), characters / PARSED_BYTES)


def _sample(data: DataConfig, name: str, cluster: str, field: str, sampler: FileSampler) -> RowSample:
    where = f"data.domains.{name}"
    domain = data.domain(name)
    path = data.paths(name, cluster)[field]
    if field == "path":
        return sample_hub(domain, path, data.data_files(name, cluster), where, sampler)
    files = matching_files(path, f"{where}.{field}")
    if is_saved(Path(path).expanduser()):
        files = [file for split in (directory_files(path, None, {}) or {}).values() for file in split]
    return sampler.sample(files, f"{where}.{field}")


def is_local(data: DataConfig, name: str, cluster: str) -> bool:
    """Return whether `cluster` reads the dataset `name` without downloading it."""
    path = data.paths(name, cluster).get("path")
    if path in FILE_FORMATS and (patterns := data.data_files(name, cluster)):
        return not any("://" in pattern for pattern in patterns)
    return path is None or path_exists(path)


def check_text(sample: RowSample, column: str, where: str) -> ContentReport:
    """Return the findings in a sample of plain text. Raise `ConfigError` if a row lacks the text `column`."""
    report = ContentReport(is_partial=len(sample.rows) != sample.total)
    for location, row in sample.rows:
        if isinstance(row, Excerpt):
            continue
        try:
            row_text(row, column, location)
        except NotText as error:
            raise ConfigError(f"{where}: {error}") from None
        report.add(unused_beside_text(row, column), location)
    return report


def check_local_text(data: DataConfig, name: str, cluster: str) -> ContentReport:
    """Check a sample of each local path of the plain-text dataset `name`. Raise `ConfigError` if it is malformed."""
    report = ContentReport()
    for field, path in data.paths(name, cluster).items():
        is_download = field == "path" and not is_local(data, name, cluster)
        if not is_download and not find_pretokenized(data, name, field, path):
            sample = sample_rows(data, name, cluster, field, _CHECKED_ROWS, _CHECK_SHARE)
            where = f"data.domains.{name}.{field}"
            report.merge(check_text(sample, data.domains[name].text_column, where).findings())
            if field == "files" and not is_saved(Path(path).expanduser()):
                for kind, location in find_layout_problems(path, sample):
                    report.add([kind], location)
    return report
