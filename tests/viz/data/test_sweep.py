"""Tests for loading runs from sweep tables and run logs."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.viz import Run, ViewError
from moe_fragment.viz.data.sweep import from_run, read_sweep
from tests.train.runs import ROOT
from tests.viz.recorded import Recorded
from tests.viz.sweeps import write_tables


def test_means_and_bands_over_seeds(tmp_path: Path) -> None:
    runs = read_sweep(write_tables(tmp_path))
    assert list(runs) == ["plain", "rare", "tight", "owing"], "complete ones, in the order of the sweep"
    plain = runs["plain"]
    assert (plain.seeds, plain.emulated) == (3, True)
    assert plain.loss.mean == pytest.approx([3.1, 2.1])
    assert plain.loss.low == pytest.approx([3.0, 2.0])
    assert plain.loss.high == pytest.approx([3.2, 2.2])
    assert [list(plain.at(axis)) for axis in ("step", "wan_bytes", "seconds")] == [
        [30, 60],
        [30_000, 60_000],
        [3, 6],
    ]
    assert (plain.final_loss, plain.bytes_per_step) == (pytest.approx(2.1), 1000)
    steps, residual = runs["owing"].outer_step_metric("error_feedback_norm")
    assert (list(steps), list(residual.mean)) == ([30, 60], [0.8, 1.1])
    assert not len(runs["tight"].outer_step_metric("error_feedback_norm")[0])


def test_labels_show_the_distinguishing_settings(tmp_path: Path) -> None:
    labels = [run.label for run in read_sweep(write_tables(tmp_path)).values()]
    assert labels == [
        "all-reduce",
        "local SGD H 16",
        "local SGD H 16, int4",
        "local SGD H 16, top 1.6 %, feedback, learning rate 0.02",
    ]


def test_the_shipped_sweep_has_a_label_for_every_run() -> None:
    runs = read_sweep(ROOT / "notebooks" / "recorded" / "compression")
    assert len({run.label for run in runs.values()}) == len(runs) == 70
    assert runs["local_sgd-16"].seeds == 3


def test_labels_use_the_documented_values() -> None:
    runs = read_sweep(ROOT / "notebooks" / "recorded" / "pinned")
    assert runs["int4-tokens"].label == "all-reduce, dispatch quantization int4_int8"
    assert runs["int8-gradients"].label == "all-reduce, int8, requantize"


def test_a_run_from_its_log(tmp_path: Path) -> None:
    sync = {"strategy": "diloco", "every": 8, "codec": "int8", "error_feedback": None}
    recorded = Recorded(tmp_path / "mine", clusters=2, sync=sync)
    run = Run(tmp_path / "mine")
    assert from_run(run).final_loss != from_run(run).final_loss, "nothing yet, not a number"
    recorded.write(16)
    for writer in recorded.writers:
        writer.evaluation(16, 2.5, 10)
        writer.close()
    run.log.refresh()
    found = from_run(run, new=True)
    assert found.label == "new: DiLoCo H 8, int8"
    assert (found.final_loss, list(found.at("step"))) == (2.5, [16])
    assert found.bytes_per_step == pytest.approx(run.log.wan_bytes()[..., 0].sum() / 16)
    assert list(found.outer_step_metric("codec_error")[0]) == [8, 16]


def test_tables_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(ViewError, match=r"table\.csv: cannot be read \(No such file"):
        read_sweep(tmp_path)
    write_tables(tmp_path)
    (tmp_path / "curves.csv").write_text("a,b\n1,2\n")
    with pytest.raises(ViewError, match=r"curves\.csv: the table has no column 'run'"):
        read_sweep(tmp_path)
    (tmp_path / "curves.csv").write_text("")
    with pytest.raises(ViewError, match=r"curves\.csv: not a valid CSV file"):
        read_sweep(tmp_path)
