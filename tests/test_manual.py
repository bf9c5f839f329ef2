"""The manual's generated pages are current, and its commands, paths, fields and examples match the code."""

from __future__ import annotations

import json
import re
import runpy
import shlex
from pathlib import Path

import pytest
import typer
import yaml

from docs import generate
from moe_fragment.cli import app
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import FIELDS
from tests.fleet.finetuning import save_base
from tests.fleet.launch.test_demo import run

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
EXAMPLES = ROOT / "recipes" / "examples"
PAGES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted(DOCS.rglob("*.md"))]
    if path.parent != generate.DIRECTORY
}
TEXT = "\n".join(PAGES.values())
SECTIONS = {"model", "data", "train", "placement", "experts", "sync", "fabric", "cross_cluster_pipeline"}


def code_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", text, flags=re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("name", generate.PAGES)
def test_generated_page_is_current(name: str) -> None:
    pins = (ROOT / "constraints.txt").read_text().splitlines()
    if name == "cli.md" and f"typer=={typer.__version__}" not in pins:
        pytest.skip("the page has the usage format of the typer release in constraints.txt")
    committed = (generate.DIRECTORY / name).read_text(encoding="utf-8")
    assert committed == generate.PAGES[name]() + generate.NOTICE, "run `make docs`"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_table_of_smallest_fleets_is_current() -> None:
    committed = (generate.DIRECTORY / "fleets.md").read_text(encoding="utf-8")
    assert committed == generate.fleets_page() + generate.NOTICE, "run `python -m docs.generate --fleets`"


def test_navigation_lists_every_page() -> None:
    listed = re.findall(r"\S+\.md$", (ROOT / "mkdocs.yml").read_text(), flags=re.MULTILINE)
    assert sorted(listed) == sorted(str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md"))


def test_commands_and_flags_exist() -> None:
    commands = typer.main.get_command(app).commands
    for name, arguments in re.findall(r"moe-fragment ([a-z]+)([^`\n\\]*)", TEXT):
        parser = commands[name].make_parser(typer.Context(commands[name]))
        parser.parse_args(shlex.split(arguments, comments=True))


def test_paths_and_modules_exist() -> None:
    paths = re.findall(r"[` =]((?:moe_fragment|tests|recipes|notebooks|docs)/[a-z\d_./-]*[a-z\d/])", TEXT)
    modules = re.findall(r"python -m ([\w.]+)", TEXT)
    for path in (module.replace(".", "/") for module in modules):
        paths.append(f"{path}/__main__.py" if (ROOT / path).is_dir() else f"{path}.py")
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_results_in_the_readme_are_those_of_their_benchmarks() -> None:
    rows = re.findall(r"^\| \[.*?\]\((\S+)#(\S+)\)[^|]*\|(.*)\|$", PAGES["README.md"], flags=re.MULTILINE)
    assert rows
    for page, anchor, cells in rows:
        heading = re.search(
            rf"^#+ {anchor.replace('-', '.')}$", PAGES[page], flags=re.MULTILINE | re.IGNORECASE
        )
        section = PAGES[page][heading.end() :].split("\n#")[0]
        figures = re.findall(r"\d[\d,.]*\d", cells)
        assert [figure for figure in figures if figure not in section] == []


def test_fields_use_their_standard_names() -> None:
    assert [old for old in FIELDS if re.search(rf"`{re.escape(old)}[`:=]", TEXT)] == []


def test_recipe_excerpts_are_valid() -> None:
    excerpts = [data for data in map(yaml.safe_load, code_blocks(TEXT, "yaml")) if set(data) <= SECTIONS]
    assert excerpts
    for excerpt in excerpts:
        topology = {
            "clusters": [{"name": name, "processes": 1} for name in ("oregon", "frankfurt")],
            "links": [{"between": "all", "bandwidth": "1 Gbit/s", "rtt": "10 ms"}],
        }
        train = {"steps": 100, "global_batch_size": 64, **excerpt.get("train", {})}
        sections = {"topology": topology, "data": {}, "fabric": {}, **excerpt, "train": train}
        Recipe.load("demo", [f"{name}={json.dumps(value)}" for name, value in sections.items()])


def test_tutorial_quotes_the_example_scripts() -> None:
    setup, loop, engine, _ = code_blocks(PAGES["docs/tutorials/own-loop.md"], "python")
    (optimizer,) = code_blocks(PAGES["docs/reference/training-loop.md"], "python")
    assert optimizer in (EXAMPLES / "outer_adam.py").read_text()
    assert f"{setup}\n{loop}" in (EXAMPLES / "pytorch_loop.py").read_text()
    assert set(engine.splitlines()) <= set((EXAMPLES / "deepspeed_loop.py").read_text().splitlines())


@pytest.mark.filterwarnings("ignore:Module globals is missing a __spec__.loader")  # `run_path` sets no spec
def test_sharding_example_runs() -> None:
    model = runpy.run_path(str(EXAMPLES / "toy.py"))["build_model"]()
    exec(code_blocks(PAGES["docs/reference/public-api.md"], "python")[0], {"model": model})


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_readme_loop_trains_with_the_tutorial_callbacks(tmp_path: Path) -> None:
    parts = [
        (EXAMPLES / "toy.py").read_text(),
        "loader = held_out_loader = torch.utils.data.DataLoader(load_tokens(None)[:16], batch_size=4)",
        code_blocks(PAGES["docs/tutorials/own-loop.md"], "python")[-1],
        code_blocks(PAGES["README.md"], "python")[0]
        .replace("steps=1000", "steps=3, callbacks=callbacks")
        .replace("Qwen/Qwen3-30B-A3B", str(save_base(tmp_path / "base"))),
    ]
    script = tmp_path / "train.py"
    script.write_text("\n".join(parts))
    outcome = run("launch", str(EXAMPLES / "fleet.yaml"), "--script", str(script), f"out={tmp_path}")
    assert outcome["steps"] == 3
    assert "held-out loss" in (tmp_path / "example" / "alpha" / "launcher.log").read_text()
