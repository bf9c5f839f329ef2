"""A run keeps its token ids through resumes, and its export tokenizes as training did."""

import shutil
from itertools import chain

import pytest
from transformers import AutoTokenizer

from moe_fragment.checkpoint.vocabulary_record import VocabularyRecord
from moe_fragment.data.tokenizer import byte_tokenizer, load_tokenizer
from moe_fragment.export import export
from moe_fragment.schema import ConfigError
from tests.fleet.train.test_trl_parity import write_conversations
from tests.train.runs import recipe_for, refused, train_to


def save_swapped(directory):
    """Save a tokenizer of the same size as `bytes`, in which two tokens have exchanged their ids."""
    byte_tokenizer().save_pretrained(directory)
    path = directory / "tokenizer.json"
    path.write_text(path.read_text().replace('"a": 97', '"a": 98').replace('"b": 98', '"b": 97'))
    return str(directory)


def test_added_tokens_are_no_conflict_but_other_ids_are(tmp_path):
    record = VocabularyRecord.of(byte_tokenizer())
    grown = byte_tokenizer()
    grown.add_tokens(["<new>"])
    assert not record.conflicts_with(grown)
    assert not record.conflicts_with(None)
    assert VocabularyRecord.of(grown).conflicts_with(byte_tokenizer())
    assert record.conflicts_with(load_tokenizer(save_swapped(tmp_path)))


def test_missing_directory_is_named(tmp_path):
    with pytest.raises(ConfigError, match="does not exist on this machine"):
        load_tokenizer(str(tmp_path / "gone"))


@pytest.mark.slow
def test_a_run_does_not_resume_with_other_token_ids(fleets, tmp_path):
    recipe = recipe_for(tmp_path, remote_storage=str(tmp_path / "bucket"))
    fleet = fleets(2, 1)
    fleet.run(train_to, recipe, 2)
    swapped = recipe | {"data": recipe["data"] | {"tokenizer": save_swapped(tmp_path / "swapped")}}
    for _ in ("from the disk", "from the bucket"):
        for message in chain(*fleet.run(refused, swapped)):
            assert "was trained with another tokenizer" in message
        shutil.rmtree(tmp_path / "run")
    recipe["data"]["tokenizer"] = str(export(str(tmp_path / "bucket" / "run"), tmp_path / "out").path)
    fleet.run(train_to, recipe, 4)


@pytest.mark.slow
def test_export_ends_an_earlier_answer_with_one_token(fleets, tmp_path):
    recipe = recipe_for(tmp_path)
    domain = {"source": "files", "files": write_conversations(tmp_path / "chats.jsonl", 40)}
    recipe["data"] |= {"domains": {"chat": domain}, "sequence_length": 64}
    fleets(2, 1).run(train_to, recipe, 2)
    tokenizer = AutoTokenizer.from_pretrained(export(tmp_path / "run", tmp_path / "out").path)
    chat = [{"role": role, "content": "x"} for role in ("user", "assistant", "user")]
    assert tokenizer.apply_chat_template(chat)["input_ids"].count(tokenizer.eos_token_id) == 1
