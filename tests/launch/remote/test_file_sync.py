"""What one end of a mirror sends, the other has; whatever has happened before."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from moe_fragment.launch.remote.file_sync import (
    MirrorError,
    Piece,
    Sender,
    held,
    is_marked,
    log_files,
    mark,
    receive,
    results,
    whole,
    write,
)


def copy(sender: Sender, there: Path) -> int:
    """Send what is new, through a stream; how many bytes."""
    stream = io.BytesIO(b"".join(piece.encode() + data for piece, data in sender.news()))
    sent = 0
    while (news := receive(stream)) is not None:
        write(there, *news)
        sent += len(news[1])
    return sent


def contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in whole(directory)}


def test_a_log_grows_and_files_change(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    for directory in (here, there):
        directory.mkdir()
    (here / "metrics.jsonl").write_bytes(b"1\n" * 5000)
    (here / "empty.bin").touch()
    (here / "notice").write_text("now")
    sender = Sender(here, log_files, held(there, log_files))
    assert copy(sender, there) == 10_000
    assert contents(there) == {name: data for name, data in contents(here).items() if name != "notice"}
    assert copy(sender, there) == 0
    with (here / "metrics.jsonl").open("ab") as file:
        file.write(b"2\n")
    (here / "schema.json").write_text("{}")
    assert copy(sender, there) == 4
    (here / "schema.json").write_text("[]")
    assert copy(sender, there) == 2
    # Another sender, as after a connection that broke; and a file that was begun anew in the meantime.
    (here / "metrics.jsonl").write_bytes(b"3\n" * 5002)
    assert copy(Sender(here, log_files, held(there, log_files)), there) == 10_004
    assert contents(there) == {name: data for name, data in contents(here).items() if name != "notice"}


def test_a_checkpoint_is_whole_before_it_says_so(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    for step in (1, 2):
        checkpoint = here / "checkpoints" / f"step-{step:08d}"
        checkpoint.mkdir(parents=True)
        (checkpoint / "manifest.json").write_text("{}")
        (checkpoint / "rank-00000.safetensors").write_bytes(bytes(3_000_000))
    there.mkdir()
    sender = Sender(here, lambda directory: results(directory, 2), held(there, whole))
    assert sender.missing_bytes() == 3_000_002
    pieces = [piece for piece, _ in sender.news()]
    assert [Path(piece.file).name for piece in pieces] == ["rank-00000.safetensors"] * 3 + ["manifest.json"]
    assert {Path(piece.file).parent.name for piece in pieces} == {"step-00000002"}


@pytest.mark.parametrize(
    "line",
    [
        b"hello\n",
        b"[]\n",
        b"[" * 4000,
        b'{"file": "a", "at": 0}\n',
        *(Piece(name, 0, 1).encode() for name in ("/etc/passwd", "../other", "a/../../b", "", ".", "a\0")),
        Piece("a", -1, 1).encode(),
        Piece("a", 0, 1 << 40).encode(),
    ],
)
def test_what_is_no_piece_of_a_run_is_refused(line: bytes) -> None:
    with pytest.raises(MirrorError, match=r"^expected a piece of a file"):
        receive(io.BytesIO(line + b"x"))


def test_both_ends_notice_that_they_see_the_same_directory(tmp_path: Path) -> None:
    word = mark(tmp_path / "run")
    assert is_marked(tmp_path / "run", word)
    assert not is_marked(tmp_path, word)
    assert not is_marked(tmp_path / "run", mark(tmp_path / "other"))
