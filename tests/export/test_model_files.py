"""Saving layer by layer writes the same files as `save_pretrained`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.export import model_files
from moe_fragment.export.model_files import StateDict, by_layer, save_by_layer

FAMILIES = {
    "gpt_oss": "stacked on disk too",
    "mixtral": "an expert to a tensor",
    "qwen2_moe": "with experts that all tokens see",
    "qwen3_moe": "with a tied embedding",
}


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("largest", ["50GB", "20kB"])
def test_files_match_save_pretrained(
    family: str, largest: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_files, "_SHARD_SIZE", largest)
    config = small(family, tie_word_embeddings=family == "qwen3_moe")
    whole = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16, attn_implementation="eager")
    whole.save_pretrained(tmp_path / "theirs", max_shard_size=largest)
    layers, asked = by_layer(whole.state_dict()), list[str]()

    def read(names: Sequence[str]) -> StateDict:
        asked.extend(names)
        assert len(names) == 1, "only one layer may be in memory"
        return {name: tensor for layer in names for name, tensor in layers[layer].items()}

    with torch.device("meta"):
        outlined = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16, attn_implementation="eager")
    save_by_layer(outlined, read, tmp_path / "ours")
    assert sorted(asked) == sorted(layers)
    ours, theirs = (
        {path.name: path.read_bytes() for path in (tmp_path / where).glob("model*")}
        for where in ("ours", "theirs")
    )
    assert ours.keys() == theirs.keys()
    assert [name for name in ours if ours[name] != theirs[name]] == []
    assert len(ours) == 1 if largest == "50GB" else len(ours) > 2
