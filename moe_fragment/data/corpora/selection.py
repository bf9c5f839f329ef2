"""Finds the training and validation files of a corpus from its listing and its dataset card.

A published corpus also holds documentation, test splits, quality signals, and often the same text a second time.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

import yaml
from fsspec.utils import glob_translate
from pydantic import ValidationError

from moe_fragment.data.corpora.storage import StoredFile, read_range
from moe_fragment.data.formats import ARROW_ENDINGS, TABLE_ENDINGS
from moe_fragment.data.plain_text import file_ending
from moe_fragment.data.shards import MANIFEST, SHARD_NAME, Manifest

TRAIN = "train"
VALIDATION = "validation"
_TEST = "test"
_SPLITS = {
    **dict.fromkeys(("train", "training"), TRAIN),
    **dict.fromkeys(("validation", "valid", "val", "dev", "eval", "evaluation", "holdout"), VALIDATION),
    **dict.fromkeys(("test", "testing"), _TEST),
}
_DOCUMENTATION = re.compile(
    r"(readme|licen[cs]es?|copying|notice|citation)([-_]\w+)?(\.(md|txt|rst|cff|bib))?"
    r"|(licenses|dataset_infos?|dataset_dict|state)\.json|_success|.*\.(md5|sha256|crc|lock)",
    re.IGNORECASE,
)
_SIDECAR_FOLDERS = {"attributes", "quality_signals", "minhash", "duplicates", "listings", "urls"}
"""The folders that Dolma and RedPajama keep beside `documents`."""
_SCRIPT_ENDINGS = (".py", ".sh", ".yaml", ".yml", ".png", ".jpg", ".log")
_TOKEN_ENDINGS = (".bin", ".npy")
_NUMBERED_SHARD = re.compile(r"(.*?)\d{1,9}-of-(\d{1,9})[^/]*")
_CARD = "README.md"
_CARD_BYTES = 1 << 22


class SelectionError(ValueError):
    """The files do not say unambiguously what to train on."""


@dataclass
class Selection:
    """The files of a corpus by their use."""

    train: list[StoredFile] = field(default_factory=list)
    validation: list[StoredFile] = field(default_factory=list)
    manifest: Manifest | None = None
    """Set if `prepare` has written the files."""
    ignored: dict[str, list[str]] = field(default_factory=dict)
    """The names of the other files, by the reason."""

    def keep(
        self, files: Iterable[StoredFile], is_kept: Callable[[StoredFile], object], reason: str
    ) -> list[StoredFile]:
        """Return the files for which `is_kept` is true, and record the others."""
        kept = []
        for file in files:
            if is_kept(file):
                kept.append(file)
            else:
                self.ignored.setdefault(reason, []).append(file.name)
        return kept

    def notes(self) -> list[str]:
        """Describe the files that are not read, and numbered shards that are missing."""
        notes = [
            f"{names[0]}{f' and {len(names) - 1:,} more' if len(names) > 1 else ''}: not read ({reason})"
            for reason, names in self.ignored.items()
        ]
        matches = (_NUMBERED_SHARD.fullmatch(file.name) for file in self.train)
        series = Counter((match[1], int(match[2])) for match in matches if match)
        if missing := sum(max(0, total - count) for (_, total), count in series.items()):
            notes.append(f"the files' names count {missing:,} more shard(s) than were found")
        return notes


def select_files(files: Sequence[StoredFile], config_name: str | None = None) -> Selection:
    """Divide the files of a listing. `config_name` selects a configuration of the dataset card.

    Raises:
        SelectionError: the card has several configurations and no default, or lacks `config_name`. Or a shard has no
            bytes, although its format would have some even without text.
    """
    if any(file.name == MANIFEST or SHARD_NAME.match(file.name.rpartition("/")[2]) for file in files):
        return _select_shards(files)
    selection = Selection()
    card = _read_card(files)
    if config_name is not None and not (card or {}).get("configs"):
        raise SelectionError(
            f"has no dataset card with configurations, so it has no {config_name!r}; remove `name`"
        )
    if len(files) == 1:
        selection.train = [file for file in files if file.size_bytes]
        return selection
    names = {file.name for file in files}
    files = [file for file in files if not _is_megatron_index(file.name, names)]
    files = selection.keep(files, _is_data, "documentation")
    files = selection.keep(files, lambda file: file.size_bytes or _is_binary(file), "empty")
    splits = _splits_of_card(card or {}, files, config_name, selection)
    if splits is None:
        files = _without_sidecars(files, selection, is_published=card is not None)
        splits = _splits_by_name(files)
    for split, members in splits.items():
        if split == TRAIN:
            selection.train = members
        elif split == VALIDATION:
            selection.validation = members
        else:
            selection.keep(members, lambda _: False, f"the split {split}")
    if empty := [file.name for file in (*selection.train, *selection.validation) if not file.size_bytes]:
        raise SelectionError(
            f"has files of 0 bytes, as a failed download leaves them: {_list_some(empty)}; fetch or delete them"
        )
    return selection


def _select_shards(files: Sequence[StoredFile]) -> Selection:
    """Return the shards that `prepare` has written into a folder, after checking that all of them are there."""
    by_name = {file.name: file for file in files}
    if MANIFEST not in by_name:
        raise SelectionError(
            f"has prepared shards, but no {MANIFEST}; name exactly their folder, or run `moe-fragment prepare` again"
        )
    try:
        manifest = Manifest.model_validate_json(
            read_range(by_name[MANIFEST], 0, by_name[MANIFEST].size_bytes)
        )
    except ValidationError:
        raise SelectionError(f"has a {MANIFEST} that is damaged, or was written by a newer release") from None
    for shard in manifest.shards:
        if shard.name not in by_name or by_name[shard.name].size_bytes != shard.size_bytes:
            raise SelectionError(f"lacks {shard.name}, or has only a part of it; copy the folder again")
    return Selection([by_name[shard.name] for shard in manifest.shards], manifest=manifest)


def _is_data(file: StoredFile) -> bool:
    return not _DOCUMENTATION.fullmatch(PurePosixPath(file.name).name)


def _is_megatron_index(name: str, names: set[str]) -> bool:
    return name.endswith(".idx") and f"{name.removesuffix('.idx')}.bin" in names


def _read_card(files: Sequence[StoredFile]) -> Mapping[str, Any] | None:
    """Return the metadata of the dataset card, or None if there is no card."""
    file = next((file for file in files if file.name == _CARD), None)
    text = read_range(file, 0, _CARD_BYTES).decode("utf-8-sig", "replace") if file else ""
    if match := re.match(r"\s*---\r?\n(.*?)\r?\n---", text, re.DOTALL):
        with suppress(yaml.YAMLError):
            fields = yaml.load(match[1], getattr(yaml, "CSafeLoader", yaml.SafeLoader))
            return fields if isinstance(fields, dict) else {}
    return None


def _splits_of_card(
    card: Mapping[str, Any], files: Sequence[StoredFile], wanted: str | None, selection: Selection
) -> dict[str, list[StoredFile]] | None:
    """Return the files of a configuration by split, or None if the card describes none of them."""
    listed = card.get("configs")
    configs = {
        str(config.get("config_name", "default")): config
        for config in (listed if isinstance(listed, list) else ())
        if isinstance(config, dict)
    }
    if wanted is not None and wanted not in configs:
        raise SelectionError(f"has no configuration {wanted!r}, only {_list_some(configs)}")
    defaults = [name for name, config in configs.items() if name == "default" or config.get("default")]
    # A partial download may lack the default configuration.
    for candidates in [[wanted]] if wanted else [defaults[:1], [*configs]]:
        found = {name: splits for name in candidates if (splits := _match_config(configs[name], files))}
        if len(found) > 1:
            raise SelectionError(
                f"has the configurations {_list_some(found)}, which may overlap; select one with `name`, or give "
                "a folder inside it"
            )
        for name, splits in found.items():
            chosen = {file for members in splits.values() for file in members}
            selection.keep(files, chosen.__contains__, f"not in the configuration {name}")
            return splits
    if wanted:
        raise SelectionError(f"has no file of the configuration {wanted!r}")
    return None


def _match_config(config: Mapping[str, Any], files: Sequence[StoredFile]) -> dict[str, list[StoredFile]]:
    folder = str(config.get("data_dir") or "").strip("/")
    entries = config.get("data_files") or "**"
    if isinstance(entries, dict):
        entries = [{"split": split, "path": path} for split, path in entries.items()]
    if isinstance(entries, str) or not all(isinstance(entry, dict) for entry in entries):
        return _splits_by_name(_matching(files, folder, entries))
    by_split = {str(entry.get("split")): _matching(files, folder, entry.get("path", ())) for entry in entries}
    splits: dict[str, list[StoredFile]] = defaultdict(list)
    has_train = any(_SPLITS.get(split) == TRAIN for split in by_split)
    for split, members in by_split.items():  # Some corpora have a split for each language or crawl.
        splits[_SPLITS.get(split, split if has_train else TRAIN)] += members
    return {split: sorted(set(members)) for split, members in splits.items()} if splits[TRAIN] else {}


def _matching(files: Sequence[StoredFile], folder: str, patterns: str | Sequence[str]) -> list[StoredFile]:
    found: set[StoredFile] = set()
    for pattern in [patterns] if isinstance(patterns, str) else patterns:
        path = str(PurePosixPath(folder, str(pattern)))
        prefix = re.split(r"[*?\[]", path, maxsplit=1)[0]
        matches = re.compile(glob_translate(re.sub(r"(?<=[^/*])\*\*|\*\*(?=[^/])", "*", path))).match
        found.update(file for file in files if file.name.startswith(prefix) and matches(file.name))
    return sorted(found)


def _list_some(names: Iterable[str]) -> str:
    (*shown,) = names
    return ", ".join(shown[:8]) + (f" and {len(shown) - 8:,} more" if len(shown) > 8 else "")


def _without_sidecars(
    files: Sequence[StoredFile], selection: Selection, *, is_published: bool
) -> list[StoredFile]:
    parents = {match[1] for file in files if (match := re.match(r"(|.*/)documents/", file.name))}
    sidecars = tuple(f"{parent}{name}/" for parent in parents for name in _SIDECAR_FOLDERS)
    files = selection.keep(
        files, lambda file: not file.name.startswith(sidecars), "metadata of the documents"
    )
    sizes: dict[str, int] = defaultdict(int)
    for file in files:
        sizes[_kind(file)] += file.size_bytes
    main = max(sizes, key=sizes.__getitem__, default="")
    if is_published:
        return selection.keep(
            files, lambda file: _kind(file) == main, "another format than most of the dataset"
        )
    if _is_shard(main):
        return selection.keep(files, lambda file: file_ending(file.name) not in _SCRIPT_ENDINGS, "not data")
    return files


def _kind(file: StoredFile) -> str:
    """Return a name's extension, followed by `+` if the file is compressed."""
    ending = file_ending(file.name)
    return ending + ("" if file.name.lower().endswith(ending) else "+")


def _is_binary(file: StoredFile) -> bool:
    kind = _kind(file)
    return kind.endswith("+") or kind in (*ARROW_ENDINGS, *_TOKEN_ENDINGS)


def _is_shard(kind: str) -> bool:
    return kind.removesuffix("+") in (*TABLE_ENDINGS, *_TOKEN_ENDINGS)


def _splits_by_name(files: Sequence[StoredFile]) -> dict[str, list[StoredFile]]:
    """Group files by the split that their paths name. Words such as `test` count only beside `train`, or for shards."""
    named = {file: _named_split(file.name) for file in files}
    has_train = sum(file.size_bytes for file in files if named[file] == TRAIN) * 2 > sum(
        file.size_bytes for file in files if named[file] in (TRAIN, None)
    )
    splits: dict[str, list[StoredFile]] = defaultdict(list)
    for file in files:
        is_trusted = has_train or _is_shard(_kind(file))
        splits[(named[file] if is_trusted else None) or TRAIN].append(file)
    # A folder that holds only validation files was named on purpose.
    return dict(splits) if TRAIN in splits or not files else {TRAIN: [*files]}


def _named_split(name: str) -> str | None:
    *folders, base = name.lower().split("/")
    words = [*reversed(folders), *re.findall(r"[a-z]+", base)]
    return next((_SPLITS[word] for word in words if word in _SPLITS), None)
