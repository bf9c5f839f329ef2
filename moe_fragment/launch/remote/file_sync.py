"""Files of a cluster's run directory on their way to another machine, while they grow.

A file there is a beginning of the one here, or it is sent anew: whoever receives says how long its files are, with a
digest of their last bytes. So both a log that grows and a transfer that broke off go on where they were. Files that say
that others are complete come last.
"""

from __future__ import annotations

import hashlib
import json
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import IO

from moe_fragment.observe.layout import METRICS_FILE
from moe_fragment.run_directory import MANIFEST, checkpoint_path, make_directory
from moe_fragment.schema import ConfigError

_PIECE_BYTES = 1 << 20
_TAIL_BYTES = 1 << 12
_HEAD_BYTES = 1 << 12
_TOKEN = ".launch"
_PASSING = ("notice", "again")
"""What a cluster and its launcher say to each other."""
Held = Mapping[str, tuple[int, str]]
"""Size of each file, and a digest of its end."""


class MirrorError(ValueError):
    """What came is no piece of a file."""


@dataclass(frozen=True)
class Piece:
    """Bytes of a file, and where they belong; whatever the receiver has from there on is outdated."""

    file: str
    """Path inside the directory."""
    at: int
    size: int

    def encode(self) -> bytes:
        """The line before the bytes."""
        return json.dumps(asdict(self)).encode() + b"\n"

    @staticmethod
    def decode(line: bytes) -> Piece:
        """The reverse.

        Raises:
            MirrorError: it is none, or leads out of the directory.
        """
        try:
            piece = Piece(**json.loads(line))
            path = PurePosixPath(piece.file)
            sound = 0 <= piece.size <= _PIECE_BYTES and piece.at >= 0 and "\0" not in piece.file
        except (ValueError, TypeError, RecursionError):
            raise MirrorError(f"expected a piece of a file, got {line[:80]!r}") from None
        if not sound or path.is_absolute() or ".." in path.parts or not path.name:
            raise MirrorError(f"expected a piece of a file of a run, got {line[:80]!r}")
        return piece


def log_files(directory: Path) -> list[Path]:
    """What a run is watched by: its log and what lies beside it."""
    return _in_order(path for path in directory.glob("[!.]*") if path.name not in _PASSING and path.is_file())


def whole(directory: Path) -> list[Path]:
    """All that is there."""
    return _in_order(path for path in directory.rglob("[!.]*") if path.is_file())


def mark(directory: Path) -> str:
    """Leave a word in a run directory, made if it is not there, by which the other side can tell that it sees it too.

    Raises:
        ConfigError: it cannot be written.
    """
    make_directory(directory)
    token = uuid.uuid4().hex
    try:
        (directory / _TOKEN).write_text(token, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{directory}: cannot be written ({error.strerror})") from None
    return token


def is_marked(directory: Path, token: str) -> bool:
    """Whether this is the directory in which the other side has left that word."""
    try:
        return (directory / _TOKEN).read_text(encoding="utf-8") == token
    except (OSError, UnicodeError):
        return False


def results(directory: Path, step: int) -> list[Path]:
    """What an export and a report of a run need: its log, its tokenizer and the checkpoint of this step, if any."""
    folders = (directory / "tokenizer", checkpoint_path(directory, step))
    inside = [path for folder in folders for path in folder.rglob("[!.]*") if path.is_file()]
    return _in_order([*log_files(directory), *inside])


def _in_order(paths: Iterable[Path]) -> list[Path]:
    last = (MANIFEST, METRICS_FILE)
    return sorted(paths, key=lambda path: (path.name in last, path))


def held(directory: Path, files: Callable[[Path], list[Path]]) -> dict[str, tuple[int, str]]:
    """What the receiver has."""
    found = {}
    for path in files(directory):
        size = path.stat().st_size
        with path.open("rb") as file:
            found[str(path.relative_to(directory))] = size, _digest(file, size)
    return found


class Sender:
    """Knows what the other side has, and hands out what it lacks.

    Args:
        directory: of a cluster's run; it may not be there yet.
        files: which of its files.
        held: what the other side has.
    """

    def __init__(self, directory: Path, files: Callable[[Path], list[Path]], held: Held) -> None:
        self._directory, self._files, self._held = directory, files, {**held}
        self._seen: dict[str, tuple[int, int]] = {}
        """Size and time of the last change of each file that has been sent."""

    def missing_bytes(self) -> int:
        """About how much that is."""
        sizes = {
            str(path.relative_to(self._directory)): path.stat().st_size
            for path in self._files(self._directory)
        }
        return sum(max(0, size - self._held.get(name, (0, ""))[0]) for name, size in sizes.items())

    def news(self) -> Iterator[tuple[Piece, bytes]]:
        """Pieces of what is new."""
        sizes = {}
        for path in reversed(
            self._files(self._directory)
        ):  # what says that others are complete is measured first
            try:
                stat = path.stat()
            except FileNotFoundError:  # a checkpoint that is not kept
                continue
            sizes[path] = stat.st_size, stat.st_mtime_ns
        for path, seen in reversed(sizes.items()):
            name = str(path.relative_to(self._directory))
            if self._seen.get(name) == seen:
                continue
            try:
                with path.open("rb") as file:
                    yield from self._send(name, file, seen[0])
            except FileNotFoundError:
                continue
            self._seen[name] = seen

    def _send(self, name: str, file: IO[bytes], size: int) -> Iterator[tuple[Piece, bytes]]:
        at, digest = self._held.get(name, (0, ""))
        if at > size or (at and digest != _digest(file, at)):
            at = 0
        begins = at == 0
        while at < size or begins:
            file.seek(at)
            data = file.read(min(_PIECE_BYTES, size - at))
            yield Piece(name, at, len(data)), data
            at, begins = at + len(data), False
            if not data:
                break
        self._held[name] = at, _digest(file, at)


def _digest(file: IO[bytes], end: int) -> str:
    """Of the last bytes before `end`."""
    start = max(0, end - _TAIL_BYTES)
    file.seek(start)
    return hashlib.blake2b(file.read(end - start), digest_size=16).hexdigest()


def receive(stream: IO[bytes]) -> tuple[Piece, bytes] | None:
    """The next piece of a stream; None at its end.

    Raises:
        MirrorError: something else came.
    """
    line = stream.readline(_HEAD_BYTES)
    if not line:
        return None
    piece = Piece.decode(line)
    data = stream.read(piece.size)
    return (piece, data) if len(data) == piece.size else None


def write(directory: Path, piece: Piece, data: bytes) -> None:
    """Put a piece where it belongs.

    Raises:
        OSError: it cannot be written.
    """
    path = directory / piece.file
    path.parent.mkdir(parents=True, exist_ok=True)
    if piece.at == 0:  # a small file changes at once, for whoever reads it now
        begun = path.with_name(f".{path.name}.partial")
        begun.write_bytes(data)
        begun.replace(path)
        return
    with path.open("r+b") as file:
        file.seek(piece.at)
        file.write(data)
        file.truncate()
