"""Clusters can train together from different forms of one dataset."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.data.chats import write_jsonl
from tests.data.prepared import documents, prepare
from tests.fleet.harness import Fleets
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.train.runs import load, recipe_for, state_of, train


@pytest.mark.slow
def test_a_run_resumes_with_shards_at_one_site_and_raw_text_at_the_other(
    fleets: Fleets, tmp_path: Path
) -> None:
    raw = write_jsonl(tmp_path / "web.jsonl", documents(25_000))  # the ranks tokenize several shards together
    sections = {"data": {"domains": {"web": {"source": "files", "files": raw}}}}
    recipe = recipe_for(tmp_path, sections=sections, steps=2, checkpoint_every=1, keep_checkpoints=2)
    fleets(2, 1).run(train, recipe)
    mixed = copy_run_until(tmp_path, recipe, 1, "mixed")
    files = {"ada": raw, "bob": prepare(load(recipe), tmp_path / "shards")["files"]}
    mixed["data"] = {**mixed["data"], "domains": {"web": {"source": "files", "files": files}}}
    assert fleets(2, 1).run(train, mixed) == [[1, 1], [1]]
    assert_same_bits(state_of(tmp_path, mixed, 2), state_of(tmp_path, recipe, 2))
