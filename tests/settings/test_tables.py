"""The strategy and codec tables are complete and agree with the planner and the encoders."""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

import pytest

from moe_fragment.codecs import parse_codec
from moe_fragment.codecs.stage import STAGES as ENCODERS
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter, describe_codec
from moe_fragment.planning.search.strategies import PUBLISHED_PENALTIES, SEARCH_GRIDS
from moe_fragment.settings.spelling import standard_value
from moe_fragment.settings.strategies import PRESETS, STRATEGIES, StrategyName
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.wire_formats.codec_stages import STAGES, BlockScaledOptions, FloatOptions
from moe_fragment.wire_formats.codecs import read_codec

TRUNK_SYNC = Path(__file__).parents[2] / "docs" / "concepts" / "sync.md"


def test_every_strategy_has_a_row() -> None:
    assert get_args(StrategyName) == tuple(STRATEGIES)
    assert len({known.label for known in STRATEGIES.values()}) == len(STRATEGIES)
    page = TRUNK_SYNC.read_text(encoding="utf-8")
    names = [standard_value("sync.strategy", name) for name in STRATEGIES]
    assert [name for name in names if f"| `{name}` |" not in page] == []


@pytest.mark.parametrize("name", STRATEGIES)
def test_a_strategy_has_its_defaults(name: StrategyName) -> None:
    known = STRATEGIES[name]
    config = SyncConfig(strategy=name)
    assert known.options <= set(map(SyncConfig.documented_name, SyncConfig.model_fields))
    assert known.defaults.keys() <= known.options
    for field, value in known.defaults.items():
        found = getattr(config, field)
        if isinstance(value, dict):
            assert value.items() <= found.model_dump().items()
        else:
            assert found == value
    assert known.momentum == ("outer" in known.options and config.outer.momentum > 0)


def test_planner_tables_name_known_strategies() -> None:
    assert SEARCH_GRIDS.keys() <= STRATEGIES.keys()
    assert {"overlapped_local_sgd", "teleport"}.isdisjoint(SEARCH_GRIDS)
    assert all(STRATEGIES[name].has_local_steps for name in PUBLISHED_PENALTIES)


@pytest.mark.parametrize("name", SEARCH_GRIDS)
def test_planner_uses_only_supported_fields(name: StrategyName) -> None:
    tried = SEARCH_GRIDS[name]
    known = STRATEGIES[name].options
    for field, values, plain in (
        ("every", tried.every, 1),
        ("codec", tried.codecs, None),
        ("fragments", tried.fragments, 1),
        ("overlap", tried.overlaps, 0),
    ):
        assert field in known or values == (plain,), field


def test_every_stage_can_encode() -> None:
    page = TRUNK_SYNC.read_text(encoding="utf-8")
    assert [name for name in STAGES if f"`{name}`" not in page] == []
    parse_codec(None)  # Registers the encoders.
    assert ENCODERS.keys() == STAGES.keys()
    assert all(issubclass(ENCODERS[name], STAGES[name]) for name in STAGES)


@pytest.mark.parametrize(
    "spec", [None, "bf16", "int4", "sigma", ["topk", "int8"], [{"threshold": {"rms": 2}}, "sign"]], ids=str
)
def test_options_agree_with_the_encoder(spec: Any) -> None:
    read = read_codec(spec)
    built = parse_codec(spec)
    for fact in ("value_bits", "bits", "lossless", "sparse"):
        assert getattr(read, fact) == getattr(built, fact)
    assert read.payload_bytes(10_000) == built.payload_bytes(10_000)


def test_plans_count_the_same_bits() -> None:
    for name, stage in STAGES.items():
        if issubclass(stage, (FloatOptions, BlockScaledOptions)):
            assert bits_per_parameter(describe_codec(name)) == read_codec(name).bits


def test_presets_are_valid() -> None:
    for name in PRESETS:
        assert SyncConfig(preset=name).preset == name
