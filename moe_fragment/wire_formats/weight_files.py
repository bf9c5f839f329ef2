"""Lists the weight files of a pretrained model, and reads their sizes and headers without downloading them."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from moe_fragment.wire_formats.safetensors_header import Header, invalid_header, parse_header

_SAFETENSORS = "model.safetensors"
_PYTORCH = "pytorch_model.bin"
_LFS_POINTER = b"version https://git-lfs"
_PARALLEL_REQUESTS = 8
_TIMEOUT_S = 60.0


class NoWeightsError(FileNotFoundError):
    """A model has neither a weight file nor an index of shards."""

    def __init__(self) -> None:
        super().__init__(f"the model has no weight file: found neither {_SAFETENSORS} nor {_PYTORCH}")


def entry_files(config: Mapping[str, Any]) -> list[str]:
    """Return the weight files and indexes that transformers looks for, in order, given a model's `config.json`."""
    if explicit := config.get("transformers_weights"):
        return [explicit]
    return [_SAFETENSORS, f"{_SAFETENSORS}.index.json", _PYTORCH, f"{_PYTORCH}.index.json"]


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON file of a model. Such a file may list every tensor, so the limits of `load_json` do not apply.

    Raises:
        ValueError: the file does not contain a JSON object.
    """
    data = path.read_bytes()
    if data.startswith(_LFS_POINTER):
        raise ValueError(f"{path.name} is a Git LFS pointer; run `git lfs pull`")
    try:
        content = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path.name} is not valid JSON: {error}") from None
    if not isinstance(content, dict):
        raise ValueError(f"{path.name} contains a {type(content).__name__} instead of a JSON object")
    return content


def read_index(path: Path) -> list[str]:
    """Return the names of the shards that an index file lists, or raise `ValueError` if it is damaged."""
    shards = read_json(path).get("weight_map")
    if (
        not shards
        or not isinstance(shards, dict)
        or not all(isinstance(name, str) for name in shards.values())
    ):
        raise ValueError(f"{path.name} has no weight_map that gives the file name of each tensor")
    return sorted(set(shards.values()))


def stored_bytes(name: str, revision: str | None = None) -> int:
    """Return the size of the weight files of a model in a directory or on the hub.

    An index also states a size, but for many quantized models it is that of the unquantized weights.

    Raises:
        FileNotFoundError: a weight file is missing.
        ConnectionError: the hub cannot be reached, or denies access.
        ValueError: the configuration or the index is damaged.
    """
    if not os.path.isdir(name):
        files = HubFiles(name, revision)
        return sum(_map_in_threads(files.size_bytes, files.weight_names()))
    directory = Path(name)
    names = _weight_names(lambda file: (directory / file).is_file(), directory.joinpath)
    return sum((directory / file).stat().st_size for file in names)


class HubFiles:
    """The files of a model on the hub.

    Every method raises `FileNotFoundError` for a missing file, and `ConnectionError` if the hub cannot be reached or
    denies access.
    """

    def __init__(self, name: str, revision: str | None) -> None:
        self._name = name
        self._revision = revision

    def weight_names(self) -> list[str]:
        """Return the names of the weight files that transformers would load. Only JSON files are downloaded."""
        return _weight_names(self._exists, self._download)

    def size_bytes(self, file: str) -> int:
        """Return the size of a file."""
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        with self._requesting(file):
            url = hf_hub_url(self._name, file, revision=self._revision)
            size_bytes = get_hf_file_metadata(url, timeout=_TIMEOUT_S).size
        if size_bytes is None:
            raise ConnectionError(f"the hub does not state the size of {file}")
        return size_bytes

    def read_headers(self, files: Sequence[str]) -> list[Header]:
        """Read the headers of safetensors files with range requests. Raise `ValueError` if one is damaged."""
        return _map_in_threads(self._read_header, files)

    def _read_header(self, file: str) -> Header:
        from huggingface_hub import parse_safetensors_file_metadata

        with self._requesting(file):
            metadata = parse_safetensors_file_metadata(
                self._name, file, revision=self._revision, timeout=_TIMEOUT_S
            )
        return parse_header({key: vars(tensor) for key, tensor in metadata.tensors.items()}, file)

    def _exists(self, file: str) -> bool:
        try:
            self.size_bytes(file)
        except FileNotFoundError:
            return False
        return True

    def _download(self, file: str) -> Path:
        from huggingface_hub import hf_hub_download

        with self._requesting(file):
            return Path(hf_hub_download(self._name, file, revision=self._revision))

    @contextmanager
    def _requesting(self, file: str) -> Iterator[None]:
        from huggingface_hub import errors, is_offline_mode

        try:
            yield
        except errors.RemoteEntryNotFoundError:
            raise FileNotFoundError(f"{file} is missing on the hub") from None
        except errors.SafetensorsParsingError:
            raise invalid_header(file) from None
        except Exception as error:  # the hub client and its HTTP library share no base class
            if is_offline_mode():
                raise ConnectionError("HF_HUB_OFFLINE is set") from error
            if getattr(getattr(error, "response", None), "status_code", None) in (401, 403):
                raise ConnectionError(
                    f"the hub denies access to {file}; for a gated or private model, run `hf auth login`"
                ) from error
            reason = str(error).strip().partition("\n")[0].partition(". ")[0] or type(error).__name__
            raise ConnectionError(f"requesting {file} from the hub failed ({reason})") from error


def _weight_names(exists: Callable[[str], bool], local_path: Callable[[str], Path]) -> list[str]:
    for file in entry_files(read_json(local_path("config.json"))):
        if exists(file):
            return read_index(local_path(file)) if file.endswith(".json") else [file]
    raise NoWeightsError


def _map_in_threads[T](function: Callable[[str], T], files: Sequence[str]) -> list[T]:
    with ThreadPoolExecutor(
        _PARALLEL_REQUESTS
    ) as pool:  # a failure cancels the requests that have not started
        return list(pool.map(function, files))
