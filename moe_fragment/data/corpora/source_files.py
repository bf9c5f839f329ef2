"""The files of one dataset of a recipe, and the errors that reading them raises."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from moe_fragment.data.corpora.detection import ReadingOptions, open_documents
from moe_fragment.data.corpora.documents import DocumentFile, SupervisedRowsError, Units
from moe_fragment.data.corpora.selection import Selection, SelectionError, select_files
from moe_fragment.data.corpora.storage import StorageError, StoredFile, is_url, list_files
from moe_fragment.data.corpora.windows import TokenFile
from moe_fragment.data.plain_text import NotText
from moe_fragment.data.text_source import without_credentials
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import HUB_PREFIX, DataConfig

_REMOTE_THREADS = 16


class NotACorpusError(ConfigError):
    """The files hold examples for fine-tuning."""


class SourceFiles:
    """The training and validation files of the corpus `name`, as `cluster` sees them.

    Args:
        end_token: the id that ends a document in files of tokens.

    Raises:
        ConfigError: the files cannot be listed, or there are none to train on.
    """

    def __init__(self, config: DataConfig, name: str, cluster: str, end_token: int = -1) -> None:
        domain = config.domains[name]
        paths = config.paths(name, cluster)
        self.where = f"data.domains.{name}"
        column = domain.text_column if "text_column" in domain.model_fields_set else None
        self.options = ReadingOptions(column, end_token)
        self.selection = self._select("files", _at_revision(paths["files"], domain.revision), domain.name)
        self.train = self.selection.train
        self.validation = self.selection.validation
        if "eval_files" in paths:
            evaluated = self._select("eval_files", paths["eval_files"], None)
            self.validation = evaluated.validation or evaluated.train
            held_out = {file.url for file in self.validation}
            self.train = [file for file in self.train if file.url not in held_out]
            if not self.train:
                raise ConfigError(f"{self.where}.eval_files: includes every training file; give other files")
        self.is_remote = is_url(self.train[0].url)

    @property
    def size_bytes(self) -> int:
        """The stored size of the training files."""
        return sum(file.size_bytes for file in self.train)

    @property
    def largest(self) -> StoredFile:
        """The largest training file."""
        return max(self.train, key=lambda file: file.size_bytes)

    @property
    def is_tokenized(self) -> bool:
        """Whether the largest file holds token ids. Raises `ConfigError` if it is unreadable."""
        return isinstance(self.open(self.largest), TokenFile)

    def _select(self, field: str, location: str, config_name: str | None) -> Selection:
        where = f"{self.where}.{field}"
        try:
            files = list_files(location)
            selection = select_files(files, config_name)
        except StorageError as error:
            raise ConfigError(f"{where}: {error}") from error
        except SelectionError as error:
            raise ConfigError(f"{where}: {without_credentials(location)} {error}") from None
        if selection.manifest is not None and selection.manifest.kind != "text":
            raise NotACorpusError(f"{where}: holds prepared examples for fine-tuning; use `source: files`")
        if not selection.train:
            problem = "has no text to train on" if files else "matches no file"
            raise ConfigError(
                f"{where}: {'; '.join([f'{without_credentials(location)} {problem}', *selection.notes()])}"
            )
        return selection

    def open(self, file: StoredFile) -> DocumentFile:
        """Return the reader for one of the files. Raises `ConfigError`."""
        with self._reading(file):
            return open_documents(file, self.options)

    def units(self, file: StoredFile, start: int, stop: int, position: int = 0) -> Units:
        """Like `DocumentFile.units`, but raises `ConfigError`."""
        with self._reading(file):
            yield from open_documents(file, self.options).units(start, stop, position)

    def map[T, R](self, function: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Call `function` for all items, side by side if it has to wait for a server."""
        if not self.is_remote:
            return [*map(function, items)]
        with ThreadPoolExecutor(_REMOTE_THREADS) as pool:
            return [*pool.map(function, items)]

    @contextmanager
    def _reading(self, file: StoredFile) -> Iterator[None]:
        try:
            yield
        except SupervisedRowsError as error:
            raise NotACorpusError(f"{self.where}: {file.label} {error}") from None
        except NotText as error:
            raise ConfigError(f"{self.where}: {file.label} {error}") from None
        except StorageError as error:
            raise ConfigError(
                f"{self.where}: {error}; check the file and this host's access to it"
            ) from error


def _at_revision(location: str, revision: str | None) -> str:
    """Insert a revision into `hf://datasets/OWNER/NAME/FOLDER`. A downloaded or prepared copy has none."""
    if revision is None or not location.startswith(HUB_PREFIX):
        return location
    owner, name, *folders = location.removeprefix(HUB_PREFIX).split("/")
    return HUB_PREFIX + "/".join([owner, f"{name}@{revision.replace('/', '%2F')}", *folders])
