"""The example goes from public text to a chat model that ends its answers."""

import itertools
import re
import subprocess
import sys
from pathlib import Path

import pytest

from moe_fragment.observe import RunLog
from moe_fragment.settings.recipe import Recipe
from recipes.examples import text_to_chat

HAS_TEXT = text_to_chat.DICTIONARY.exists() and text_to_chat.MANUAL.exists()
pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(3000),
    pytest.mark.skipif(not HAS_TEXT, reason="needs the Debian packages dict-gcide and python3-doc"),
]


def count_ended(output):
    return int(re.search(r"the model ended (\d+) of 20 answers", output)[1])


def test_example_ends_with_a_model_that_answers(tmp_path):
    done = subprocess.run([sys.executable, text_to_chat.__file__, tmp_path], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    assert count_ended(done.stdout) >= 19
    assert "healed" in {*RunLog(tmp_path / "runs" / "new").events["kind"]}
    chat = Recipe.load(tmp_path / "chat")
    assert (chat.model.lora, chat.experts.exchange) == (None, "tokens")


def test_few_conversations_suffice_after_long_documents(tmp_path, monkeypatch, capsys):
    """Pre-training on long documents has hardly seen the end-of-text token, with which answers end."""
    monkeypatch.chdir(tmp_path)
    text_to_chat.write_data(conversations=200)
    entries = text_to_chat.dictionary_entries()
    chapters = ({"text": "\n\n".join(chapter)} for chapter in itertools.batched(entries, 200, strict=False))
    text_to_chat.write_rows(Path("chapters.jsonl"), chapters)
    text_to_chat.run("init", "new", "--data=chapters.jsonl", "--size=2M", "--cluster=cpu", "train.steps=200")
    text_to_chat.run("launch", "new")
    for name, overrides in (("full", ()), ("lora", ("model.lora.r=16",))):
        text_to_chat.run("init", name, "--model=runs/new", "--data=chats.jsonl", "--cluster=cpu", *overrides)
        text_to_chat.run("launch", name)
        text_to_chat.run("export", f"runs/{name}", f"--out=exports/{name}")
        text_to_chat.ask(f"exports/{name}")
        assert count_ended(capsys.readouterr().out) >= 19, name
