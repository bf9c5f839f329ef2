"""Preference pairs in TRL's formats become two sequences with a common prompt, which stay together."""

import pytest
import torch

from moe_fragment.data.batch import IGNORED, Batch
from moe_fragment.data.domains import Preparation, open_domain
from moe_fragment.data.lengths import holds_pairs, sample_lengths
from moe_fragment.data.mixture import ClusterData
from moe_fragment.data.preference import parse_pair
from moe_fragment.data.rows import Completion, RowError
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig
from tests.data.chats import turns
from tests.data.tables import FORMATS, files_config, write_rows

TOKENIZER = byte_tokenizer()
ANSWERS = {"chosen": "good", "rejected": "bad"}
WHOLE = {name: turns("Q", text) for name, text in ANSWERS.items()}
LAST = {name: messages[1:] for name, messages in WHOLE.items()}


def pairs_config(path, **fields):
    domain = {"source": "files", "files": str(path), "format": "preference"}
    return files_config(path, domains={"own": domain}, **fields)


def read(path, **fields):
    return open_domain(pairs_config(path, **fields), "own", "only", 1, TOKENIZER)


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": turns("Q"), **LAST},
        {"prompt": "Q", **LAST},
        WHOLE,
        WHOLE | {"rejected": [{"role": "user", "content": "Q", "id": 2}, *LAST["rejected"]]},
        {"prompt": "Q", **WHOLE},
        {"prompt": turns("Q"), **WHOLE},
        {"Question": "Q", **ANSWERS},
        {"input": "Q", "system": "", **ANSWERS},
        {
            "conversations": turns("Q"),
            **{name: {"from": "gpt", "value": text} for name, text in ANSWERS.items()},
        },
    ],
)
def test_conversational_formats_give_the_same_pair(row):
    pair = parse_pair(row, report=pytest.fail)
    assert [side.messages for side in pair] == list(WHOLE.values())


def test_earlier_answers_belong_to_the_prompt_and_both_sides_get_the_system_prompt_and_tools():
    row = {name: turns("Q", "A", "R", text) for name, text in ANSWERS.items()}
    chosen, rejected = parse_pair(row | {"system": "S", "tools": [{"name": "f"}]}, report=pytest.fail)
    assert chosen.trained == rejected.trained == [4]
    assert chosen.variables == rejected.variables == {"tools": [{"name": "f"}]}


def test_implicit_text_prompt_ends_before_the_space():
    pair = parse_pair({"chosen": "It is good", "rejected": "It is bad"})
    assert pair == [Completion("It is", " good"), Completion("It is", " bad")]


def test_mapping_the_prompt_to_the_user_applies_the_chat_template():
    columns = {"user": ["prompt"], "chosen": ["a"], "rejected": ["b"]}
    assert parse_pair({"prompt": "Q", "a": "good", "b": "bad"}, columns) == parse_pair(WHOLE)


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"prompt": "Q", "completion": "A", "label": False}, "KTOTrainer"),
        ({"prompt": "Q", "chosen": "A"}, "expected 'chosen' and 'rejected'"),
        ({"frage": "Q", **ANSWERS}, "has no prompt"),
        (LAST, "has no prompt"),
        ({"prompt": "Q", "chosen": turns("Q", "A"), "rejected": turns("R", "B")}, "the same prompt"),
        ({"messages": turns("Q", "good"), **LAST}, "expected a prompt"),
    ],
)
def test_malformed_pairs_are_refused(row, message):
    with pytest.raises(RowError, match=message):
        parse_pair(row)


@pytest.mark.parametrize("ending", FORMATS[1:])
def test_every_file_format_gives_the_same_tokens(ending, tmp_path):
    rows = [{"prompt": turns(f'"Q",\t{index}\n'), **LAST} for index in range(3)]
    expected = read(write_rows(tmp_path, rows, "jsonl"))
    assert read(write_rows(tmp_path, rows, ending)).fingerprint == expected.fingerprint


def test_each_side_is_truncated_and_useless_pairs_are_dropped_whole(tmp_path):
    rows = [
        {"prompt": "Q", "chosen": "a" * 20, "rejected": "b"},
        {"prompt": "Q" * 20, **ANSWERS},
        {"prompt": "Q", "chosen": "a" * 20, "rejected": "a" * 21},
        {"prompt": "Q", "chosen": "a", "rejected": "a"},
        {"prompt": "Q", "chosen": "a", "rejected": ""},
        {"prompt": "Q", **ANSWERS},
    ]
    domain = read(write_rows(tmp_path, rows, "jsonl"), sequence_length=8)
    assert (domain.train, domain.held_out, domain.statistics["dropped"]) == (1, 1, 4)
    assert Batch.of(torch.from_numpy(domain.sequence(0)), 0).lengths == (8, 2)
    assert domain.report.counts["pairs that differ only beyond data.sequence_length are dropped"] == 2


@pytest.mark.parametrize("layout", ["padded", "flat"])
def test_an_epoch_has_every_pair_once_with_the_chosen_answer_first(layout, tmp_path):
    rows = [{"prompt": "Q", "chosen": "a" * size, "rejected": "b" * 2 * size} for size in range(1, 10)]
    config = pairs_config(write_rows(tmp_path, rows, "jsonl"))
    sizes = []
    for cluster in range(2):
        data = ClusterData(config, ["east", "west"], cluster, layout=layout)
        batch = data.collate(data.sequences(0, 4))
        sizes += batch.sequence_sums(batch.labels != IGNORED).view(-1, 2).tolist()
        assert data.collate(data.sequences(0, 0)).filler
        assert data.collate(data.evaluation()).lengths == (10, 19)
    assert sorted(sizes) == [[size + 1, 2 * size + 1] for size in range(1, 9)]


def test_prepared_pairs_are_not_read_as_supervised_examples(tmp_path):
    config = pairs_config(write_rows(tmp_path, [WHOLE] * 3, "jsonl"))
    shards = tmp_path / "shards"
    raw = open_domain(config, "own", "only", 1, TOKENIZER, preparation=Preparation(1, {"files": shards}))
    assert read(shards).fingerprint == raw.fingerprint
    assert sample_lengths(pairs_config(shards), TOKENIZER) == sample_lengths(config, TOKENIZER)
    assert holds_pairs(files_config(shards), "own")
    with pytest.raises(ConfigError, match="prepared with format 'preference'"):
        open_domain(files_config(shards), "own", "only", 1, TOKENIZER)


def test_pairs_are_neither_packed_nor_mixed_with_other_data(tmp_path):
    with pytest.raises(ValueError, match="cannot be packed"):
        pairs_config(tmp_path, packing=True)
    with pytest.raises(ValueError, match="cannot mix"):
        DataConfig(domains={**pairs_config(tmp_path).domains, "prose": {}})
