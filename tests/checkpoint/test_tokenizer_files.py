"""A save that fails must leave the files with which earlier checkpoints are exported."""

import errno
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from moe_fragment.checkpoint.tokenizer_files import save_tokenizer_files
from moe_fragment.data.tokenizer import byte_tokenizer

GREEDY = b'{"do_sample": false}'
SAMPLING = b'{"do_sample": true}'


def contents(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def test_a_later_save_replaces_the_files(tmp_path):
    tokenizer = byte_tokenizer()
    save_tokenizer_files(tmp_path, tokenizer, GREEDY)
    left_by_a_kill = tmp_path / ".tokenizer.partial" / "tokenizer" / "vocab.json"
    left_by_a_kill.parent.mkdir(parents=True)
    left_by_a_kill.write_text("{")
    tokenizer.chat_template = {"default": "{{ messages }}", "tool_use": "{{ tools }}"}

    save_tokenizer_files(tmp_path, tokenizer, SAMPLING)

    saved = AutoTokenizer.from_pretrained(tmp_path / "tokenizer")
    assert saved.get_vocab() == tokenizer.get_vocab()
    assert saved.chat_template == tokenizer.chat_template
    assert (tmp_path / "generation_config.json").read_bytes() == SAMPLING
    assert {path.name for path in tmp_path.iterdir()} == {"tokenizer", "generation_config.json"}
    assert not (tmp_path / "tokenizer" / "vocab.json").exists()


@pytest.mark.parametrize("failing", ["tokenizer", "generation config"])
def test_a_full_disk_keeps_the_saved_files(tmp_path, monkeypatch, failing):
    tokenizer = byte_tokenizer()
    save_tokenizer_files(tmp_path, tokenizer, GREEDY)
    before = contents(tmp_path)
    tokenizer.chat_template = "{{ messages }}"

    def save_to_full_disk(self, folder):
        (folder / "tokenizer.json").write_text("")
        raise Exception("No space left on device (os error 28)")

    def write_to_full_disk(path, data):
        path.write_text("")
        raise OSError(errno.ENOSPC, "No space left on device")

    if failing == "tokenizer":
        monkeypatch.setattr(type(tokenizer), "save_pretrained", save_to_full_disk)
    else:
        monkeypatch.setattr(Path, "write_bytes", write_to_full_disk)
    with pytest.raises(OSError, match="No space left on device"):
        save_tokenizer_files(tmp_path, tokenizer, SAMPLING)
    assert contents(tmp_path) == before
