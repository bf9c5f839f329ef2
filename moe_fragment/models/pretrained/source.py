"""Locates the files of a pretrained model, in a directory or at one revision of a hub repository."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from huggingface_hub import file_exists, is_offline_mode
from transformers import PreTrainedConfig
from transformers.utils import CONFIG_NAME
from transformers.utils.hub import cached_file, cached_files

from moe_fragment.wire_formats import modelopt
from moe_fragment.wire_formats.safetensors_header import Header
from moe_fragment.wire_formats.weight_files import (
    HubFiles,
    NoWeightsError,
    entry_files,
    read_index,
    read_json,
)


class MissingDirectoryError(FileNotFoundError):
    """A model is named by a path, but there is no such directory."""


class HeadersUnavailableError(Exception):
    """The tensors of a model cannot be listed without downloading it. The message gives the reason."""


@dataclass(frozen=True)
class Source:
    """The files of a pretrained model. Hub files are downloaded on first use."""

    name: str
    """Hub name or absolute path."""
    revision: str | None
    """Commit hash on the hub; None for a directory."""
    directory: Path
    """The local model directory, or the snapshot directory in the hub cache."""

    @staticmethod
    def locate(name: str, revision: str | None = None, *, marker: str = CONFIG_NAME) -> Source:
        """Find a pretrained model, given a local directory or a Hugging Face Hub name.

        For a model on the Hub, only the file `marker` is downloaded at this point.
        """
        path = Path(name)
        if not path.is_dir() and (path.is_absolute() or name.startswith(".")):
            raise MissingDirectoryError("no such directory")
        config = cached_file(name, marker, revision=revision)
        if config is None:
            raise FileNotFoundError(
                f"{marker} is missing; to start from a run or a peft adapter, pass it to `moe-fragment init --model`"
            )
        if path.is_dir():
            return Source(str(path.resolve()), None, path.resolve())
        snapshot = Path(config).parent
        return Source(name, snapshot.name, snapshot)

    def read_config(self) -> dict[str, Any]:
        """Return the model's `config.json` as written.

        Unlike `AutoConfig`, this method does not fill in defaults or rename keys.
        """
        return dict(PreTrainedConfig.get_config_dict(self.directory)[0])

    def read_modelopt_declaration(self) -> dict[str, Any]:
        """Return the quantization that the model declares in `hf_quant_config.json`, which most models lack."""
        path = self.find(modelopt.DECLARATION_FILE)
        return {} if path is None else modelopt.read_declaration(read_json(path))

    def read_hub_headers(self) -> list[Header]:
        """Read the headers of the weight files on the Hub, without their data.

        Raises:
            HeadersUnavailableError: the Hub cannot be reached or denies access, or the files have no such headers.
        """
        files = HubFiles(self.name, self.revision)
        try:
            names = files.weight_names()
            if others := [name for name in names if not name.endswith(".safetensors")]:
                raise HeadersUnavailableError(f"{others[0]} is not a safetensors file, so it has no header")
            return files.read_headers(names)
        except ConnectionError as error:
            raise HeadersUnavailableError(str(error)) from None

    def find(self, file: str, *, download: bool = True) -> Path | None:
        """Return the local path of a file, or None if the model has no such file."""
        path = self.directory / file
        if download and self.revision and not path.is_file():
            cached_file(self.name, file, revision=self.revision, _raise_exceptions_for_missing_entries=False)
        return path if path.is_file() else None

    def weight_files(self, *, download: bool = True) -> list[Path]:
        """Return the local paths of the weight files that transformers would load.

        With `download=False`, nothing is fetched from the Hub. The list may then be empty or name files that are not on
        disk yet.
        """
        names = entry_files(self.read_config())
        for name in names:
            if (path := self.find(name, download=download)) is None:
                continue
            if path.suffix != ".json":
                return [path]
            shards = read_index(path)
            if download:
                cached_files(self.name, shards, revision=self.revision)
            return [self.directory / shard for shard in shards]
        if download:
            on_hub = (file_exists(self.name, name, revision=self.revision) for name in names)
            if self.revision and not is_offline_mode() and any(on_hub):  # `find` hides outages
                raise ConnectionError("downloading the weights from the Hugging Face Hub failed; try again")
            raise NoWeightsError
        return []

    @property
    def lacks_local_weights(self) -> bool:
        """Whether the model is a directory that has a configuration, but neither a weight file nor an index."""
        return self.revision is None and not any(map(self.find, entry_files(self.read_config())))

    @property
    def needs_download(self) -> bool:
        """Whether reading the weights would start a download."""
        if self.revision is None:
            return False
        files = self.weight_files(download=False)
        return not files or not all(path.is_file() for path in files)
