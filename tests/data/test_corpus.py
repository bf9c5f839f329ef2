"""The built-in corpus and content fingerprints."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest
from datasets import Dataset

from moe_fragment.data.corpus import (
    BUILTIN,
    CODE_BYTES,
    TEXT,
    code_documents,
    corpus_fingerprint,
    prose_documents,
)
from moe_fragment.data.text_source import file_documents


def test_builtin_domains_contain_prose_and_code() -> None:
    prose, code = prose_documents(), code_documents()
    assert set(BUILTIN) == {"prose", "code"}
    assert prose.column_names == code.column_names == [TEXT]
    assert sum(map(len, prose[TEXT])) > 200_000
    assert 1_000_000 < sum(len(text.encode()) for text in code[TEXT]) <= CODE_BYTES
    assert sum(text.count("def ") for text in code[TEXT]) > 1000
    assert corpus_fingerprint(code_documents()) == corpus_fingerprint(code)


def test_fingerprint_sees_contents_and_boundaries_only() -> None:
    texts = ["ab", "c", "", "déf"]
    whole = corpus_fingerprint(Dataset.from_dict({TEXT: texts}))
    padded = Dataset.from_dict({TEXT: ["x", *texts, "y"], "other": [1] * 6}).select(range(1, 5))
    assert corpus_fingerprint(padded) == whole
    assert corpus_fingerprint(Dataset.from_dict({TEXT: ["a", "bc", "", "déf"]})) != whole
    assert corpus_fingerprint(Dataset.from_dict({TEXT: ["ab", "c", "", "deg"]})) != whole


def test_fingerprints_are_stable_across_releases(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """A run resumes only if its data fingerprint is unchanged."""
    lines = b'{"text": "\\u00e9t\\u00e9 \\ud83d\\ude00", "n": 1}\r\n\n{"n": "x", "text": ""}\n{"text": "2020-01-01"}\n'
    (tmp_path / "a.txt").write_bytes("one\r\ntwo\rthree\n\u2028four <|eos|> \x0c\n".encode() * 20)
    (tmp_path / "b.txt").write_bytes(b"")
    (tmp_path / "c.jsonl").write_bytes(lines + b'{"text": "a\xe2\x80\xa8b\\u0000 NA"}\n')
    cache = tmp_path_factory.mktemp("cache")
    for pattern, expected in (
        ("*.*", "d570470605a9e8c5dd122efd5969a979"),
        ("c.*", "8d6eb9958aaf5448e57772c43e720ace"),
    ):
        documents = file_documents(str(tmp_path / pattern), "text", "data.domains.mine", cache)
        assert corpus_fingerprint(documents) == expected


@pytest.mark.parametrize("name", BUILTIN)
def test_fingerprint_matches_reference_formula(name: str) -> None:
    """The corpus varies with the Python version, so the expected hash is computed here."""
    texts = [text.encode() for text in BUILTIN[name]()[TEXT]]
    lengths = hashlib.sha256(b"".join(len(text).to_bytes(8, "little") for text in texts))
    whole = hashlib.sha256(lengths.digest() + hashlib.sha256(b"".join(texts)).digest())
    assert corpus_fingerprint(BUILTIN[name]()) == whole.hexdigest()[:32]
