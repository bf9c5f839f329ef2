"""Training from Megatron's `.bin` and `.idx` files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from moe_fragment.data.lengths import sample_lengths
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.schema import ConfigError
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.preflight.data_preview import data_errors
from tests.data.chats import write_jsonl
from tests.data.prepared import documents, first_batch_cost, prepare, recipe_with, samples

EOS = 257
CODES = {"u1": 1, "<i2": 3, "<i4": 4, "<i8": 5, "<u2": 8}
ROWS = documents(40)
TOKENS = [[*row["text"].encode(), EOS] for row in ROWS]


def write_megatron(prefix: Path, sequences: Sequence[Any], dtype: str = "<u2") -> str:
    """Write one document per sequence, in the layout of Megatron-LM's `_IndexWriter`. Return the `.bin` path."""
    prefix.parent.mkdir(exist_ok=True)
    lengths = np.array(list(map(len, sequences)), "<i4")
    parts = [
        b"MMIDIDX\x00\x00\x01\0\0\0\0\0\0\0",
        bytes([CODES[dtype]]),
        np.array([len(lengths), len(lengths) + 1], "<u8"),
        lengths,
        (np.cumsum(lengths, dtype="<i8") - lengths) * np.dtype(dtype).itemsize,
        np.arange(len(lengths) + 1, dtype="<i8"),
    ]
    Path(f"{prefix}.idx").write_bytes(b"".join(parts))
    np.concatenate(sequences).astype(dtype).tofile(f"{prefix}.bin")
    return f"{prefix}.bin"


@pytest.mark.parametrize("dtype", ["<u2", "<i2", "<i4", "<i8"])
def test_sequences_equal_those_of_the_raw_text(tmp_path: Path, dtype: str) -> None:
    _, expected = samples(
        recipe_with(tmp_path, {"files": write_jsonl(tmp_path / "a.jsonl", ROWS)}, packing=True)
    )
    write_megatron(tmp_path / "web.v1", TOKENS, dtype)
    for number, part in enumerate((TOKENS[:7], [[]], TOKENS[7:])):
        write_megatron(tmp_path / "parts" / str(number), part, dtype)
    (tmp_path / "parts" / "README.md").write_text("not data")
    for path in ("web.v1", "web.v1.bin", "web.v1.idx", "parts", "parts/*.bin"):
        assert samples(recipe_with(tmp_path, {"files": str(tmp_path / path)}, packing=True))[1] == expected


@pytest.mark.parametrize(("merged", "count"), [("web_text_document", 4), ("all", 40)])
def test_partitions_beside_their_merged_pair_are_refused(tmp_path: Path, merged: str, count: int) -> None:
    folder = tmp_path / "corpus"
    for number, part in enumerate((TOKENS[: count // 2], TOKENS[count // 2 : count])):
        write_megatron(folder / f"web_{number}_text_document", part)
    recipe = recipe_with(tmp_path, {"files": str(folder)}, sequence_length=8)
    assert data_errors(recipe, ["ada"]) == []
    write_megatron(folder / merged, TOKENS[:count])
    (error,) = data_errors(recipe, ["ada"])
    assert f"{merged}.bin already contains {folder}/web_0_text_document.bin" in error
    advised = recipe_with(tmp_path, {"files": str(folder / merged)}, sequence_length=8)
    assert data_errors(advised, ["ada"]) == []
    assert sample_lengths(advised.data, byte_tokenizer()).lengths == tuple(map(len, TOKENS[:count]))


def test_the_fingerprint_depends_on_the_tokens_and_not_on_the_path(tmp_path: Path) -> None:
    first, copy, other = (
        samples(recipe_with(tmp_path, {"files": write_megatron(tmp_path / name, tokens)}))[0]
        for name, tokens in (("a", TOKENS), ("b", TOKENS), ("c", TOKENS[::-1]))
    )
    assert first == copy != other


@pytest.mark.parametrize(
    ("name", "change", "message"),
    [
        ("a.bin", None, "a.bin is missing"),
        ("a.idx", None, "a.idx is missing"),
        ("a.bin", lambda data: data[:-2], "a.bin is truncated or belongs to another index"),
        ("a.bin", lambda data: b"", "a.bin is truncated"),
        ("a.bin", lambda data: data * 2, "a.bin belongs to another index"),
        ("a.bin", lambda data: b"\x03\x01" + data[2:], "a.bin has token id 259 at position 0, outside the"),
        ("a.idx", lambda data: data[:-1], "a.idx is truncated"),
        ("a.idx", lambda data: b"", "a.idx is truncated"),
        ("a.idx", lambda data: data + bytes(len(TOKENS)), "a.idx describes a multimodal dataset"),
        ("a.idx", lambda data: b"TNTIDX" + data[6:], "a.idx is not a Megatron index"),
        ("a.idx", lambda data: data[:9] + b"\2" + data[10:], "a.idx has format version 2"),
        ("a.idx", lambda data: data[:17] + b"\7" + data[18:], "a.idx has format version 1 and dtype code 7"),
        ("a.idx", lambda data: data[:17] + b"\4" + data[18:], "a.idx is damaged"),
    ],
)
def test_bad_files_are_refused_with_the_cause(
    tmp_path: Path, name: str, change: Callable[[bytes], bytes] | None, message: str
) -> None:
    write_megatron(tmp_path / "a", TOKENS)
    path = tmp_path / name
    if change is None:
        path.unlink()
    else:
        path.write_bytes(change(path.read_bytes()))
    (error,) = data_errors(recipe_with(tmp_path, {"files": str(tmp_path / "a.*")}), ["ada"])
    assert error.startswith(f"data.domains.web.files: {tmp_path}/{message}")


@pytest.mark.parametrize("token", [-1, 259])
def test_a_single_bad_id_is_found_by_prepare_and_never_trained_on(tmp_path: Path, token: int) -> None:
    tokens = np.full(100_000, EOS)
    tokens[2000] = token
    recipe = recipe_with(tmp_path, {"files": write_megatron(tmp_path / "a", [tokens], "<i4")})
    domain = open_data(recipe, "ada").opened["web"]
    for read in (lambda: prepare(recipe), lambda: domain.sequence(2000 // 97)):
        with pytest.raises(ConfigError, match=f"token id {token} at position 2,000, outside the vocabulary"):
            read()


def test_documents_without_eos_cannot_be_packed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    domain = {"files": write_megatron(tmp_path / "a", [tokens[:-1] for tokens in TOKENS], "u1")}
    assert EOS not in open_data(recipe_with(tmp_path, domain), "ada").sequences(0, 10)
    assert "--append-eod" in caplog.text
    with pytest.raises(ConfigError, match=r"data\.packing cannot separate them"):
        samples(recipe_with(tmp_path, domain, packing=True))


def test_text_files_with_megatron_extensions_stay_text(tmp_path: Path) -> None:
    (tmp_path / "book.idx").write_text("x" * 999)
    data = open_data(recipe_with(tmp_path, {"files": str(tmp_path / "book.idx")}), "ada")
    assert torch.all(data.sequences(0, 1) == ord("x"))


def test_the_first_batch_costs_the_same_for_ten_times_the_data(tmp_path: Path) -> None:
    small, large = (
        first_batch_cost(tmp_path, write_megatron(tmp_path / str(count), np.full((count, 100), EOS)))
        for count in (10_000, 100_000)
    )
    assert large == pytest.approx(small, rel=0.1)
