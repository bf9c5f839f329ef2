"""Files as editors save them: with a byte-order mark, in UTF-16, with Windows' line ends."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe

RECIPE = """name: saved
topology: fleet.yaml
model: {seed: 1}
train: {steps: 2, batch: 3}
deepspeed: ds.json
"""
TOPOLOGY = """clusters:
  - {name: ada, hostfile: ada.hosts}
"""
FILES = {
    "recipe.yaml": RECIPE,
    "fleet.yaml": TOPOLOGY,
    "ds.json": json.dumps({"zero_optimization": {"stage": 1}}, indent=1),
    "ada.hosts": "# première rangée\nn1 slots=2\nn2 slots=1\n",
}


def saved(folder: Path, encoding: str, line_end: str = "\n") -> Path:
    for name, text in FILES.items():
        (folder / name).write_bytes(text.replace("\n", line_end).encode(encoding))
    return folder / "recipe.yaml"


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_all_files_of_a_recipe(tmp_path: Path, encoding: str, line_end: str) -> None:
    recipe = Recipe.load(saved(tmp_path, encoding, line_end))
    assert recipe.name == "saved"
    assert [(host.host, host.slots) for host in recipe.fleet().clusters[0].hosts] == [("n1", 2), ("n2", 1)]
    assert recipe.deepspeed_config("ada") == {"zero_optimization": {"stage": 1}}


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(
    ("encoding", "sentence"),
    [
        ("utf-16-le", "expected UTF-8 text, but there are NUL bytes; save the file as UTF-8"),
        ("cp1252", "expected UTF-8 text, but the byte at offset [0-9]+ is invalid; save the file as UTF-8"),
    ],
)
def test_other_encodings_are_refused_with_the_reason(
    tmp_path: Path, name: str, encoding: str, sentence: str
) -> None:
    saved(tmp_path, "utf-8")
    text = "é" + FILES[name] if encoding == "cp1252" else FILES[name].replace("è", "e").replace("é", "e")
    (tmp_path / name).write_bytes(text.encode(encoding))
    with pytest.raises(ConfigError, match=f"{tmp_path / name}: {sentence}"):
        Recipe.load(tmp_path / "recipe.yaml")
