"""Errors in pasted or hand-edited files name their cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.schema import ConfigError, load_json
from moe_fragment.settings.recipe import Recipe


@pytest.mark.parametrize(
    ("name", "text", "hint"),
    [
        ("a.yaml", "```yaml\nname: a\n```\n", "code fence"),
        ("a.yaml", "name:\u00a0a\n\nmodel:\n  seed: 1\n", "no-break spaces"),
        ("a.yaml", "name: !!bool maybe", "remove the tag"),
        ("a.yaml", "1: a", "1: unknown field"),
        ("a.yaml", "train: {steps: 10_000}", "without quotes, commas or underscores"),
        ("a.json", "```json\n{}\n```\n", "code fence"),
        ("a.json", "", "the file is empty"),
        ("a.json", '{"a": 1,\n}', "comma"),
        ("a.json", '{"a": True}', "lower case"),
        ("a.json", "{'a': 1}", "straight double quotes"),
        ("a.json", "// mine\n{}", "no comments"),
    ],
)
def test_error_names_the_cause(tmp_path: Path, name: str, text: str, hint: str) -> None:
    path = tmp_path / name
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=hint):
        (load_json if path.suffix == ".json" else Recipe.load)(path)
