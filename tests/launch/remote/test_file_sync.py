"""File sync brings the receiver up to date from any earlier state."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from moe_fragment.launch.remote.file_sync import (
    Chunk,
    FileSyncError,
    Sender,
    all_files,
    has_token,
    inventory,
    log_files,
    receive,
    result_files,
    write,
    write_token,
)


def copy(sender: Sender, there: Path) -> int:
    """Send the missing chunks through a stream and return their size in bytes."""
    stream = io.BytesIO(b"".join(chunk.encode() + data for chunk, data in sender.new_chunks()))
    sent = 0
    while (news := receive(stream)) is not None:
        write(there, *news)
        sent += len(news[1])
    return sent


def contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in all_files(directory)}


def test_a_log_grows_and_files_change(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    for directory in (here, there):
        directory.mkdir()
    (here / "metrics.jsonl").write_bytes(b"1\n" * 5000)
    (here / "empty.bin").touch()
    (here / "notice").write_text("now")
    sender = Sender(here, log_files, inventory(there, log_files))
    assert copy(sender, there) == 10_000
    assert contents(there) == {name: data for name, data in contents(here).items() if name != "notice"}
    assert copy(sender, there) == 0
    with (here / "metrics.jsonl").open("ab") as file:
        file.write(b"2\n")
    (here / "schema.json").write_text("{}")
    assert copy(sender, there) == 4
    (here / "schema.json").write_text("[]")
    assert copy(sender, there) == 2
    # A new sender, as after a lost connection, and a file that was rewritten in the meantime.
    (here / "metrics.jsonl").write_bytes(b"3\n" * 5002)
    assert copy(Sender(here, log_files, inventory(there, log_files)), there) == 10_004
    assert contents(there) == {name: data for name, data in contents(here).items() if name != "notice"}


def test_manifest_is_sent_after_the_checkpoint_files(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    for step in (1, 2):
        checkpoint = here / "checkpoints" / f"step-{step:08d}"
        checkpoint.mkdir(parents=True)
        (checkpoint / "manifest.json").write_text("{}")
        (checkpoint / "rank-00000.safetensors").write_bytes(bytes(3_000_000))
    there.mkdir()
    sender = Sender(
        here,
        lambda directory: result_files(directory, [directory / "checkpoints/step-00000002"]),
        inventory(there, all_files),
    )
    assert sender.missing_bytes() == 3_000_002
    pieces = [chunk for chunk, _ in sender.new_chunks()]
    assert [Path(chunk.file).name for chunk in pieces] == ["rank-00000.safetensors"] * 3 + ["manifest.json"]
    assert {Path(chunk.file).parent.name for chunk in pieces} == {"step-00000002"}


@pytest.mark.parametrize(
    "line",
    [
        b"hello\n",
        b"[]\n",
        b"[" * 4000,
        b'{"file": "a", "at": 0}\n',
        *(Chunk(name, 0, 1).encode() for name in ("/etc/passwd", "../other", "a/../../b", "", ".", "a\0")),
        Chunk("a", -1, 1).encode(),
        Chunk("a", 0, 1 << 40).encode(),
    ],
)
def test_invalid_chunk_header_is_rejected(line: bytes) -> None:
    with pytest.raises(FileSyncError, match=r"^expected a file chunk"):
        receive(io.BytesIO(line + b"x"))


def test_shared_directory_is_detected(tmp_path: Path) -> None:
    word = write_token(tmp_path / "run")
    assert has_token(tmp_path / "run", word)
    assert not has_token(tmp_path, word)
    assert not has_token(tmp_path / "run", write_token(tmp_path / "other"))
