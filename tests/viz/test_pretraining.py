"""Tests for `PretrainingView` and `SpecializationView`."""

import pytest

from moe_fragment.viz import PretrainingView, SpecializationView, ViewError

RECORD = {
    "results": "model,parameters,active_parameters,tokens,loss,code_loss\npinned,2e7,2e6,3e7,2.5,2.25\n",
    "curves": "step,model,loss\n10,pinned,4\n50,pinned,3\n100,pinned,2.5\n10,dense,4\n100,dense,2.75\n",
    "phases": "phase,first_step,last_step\ndelta lost,41,45\ncool-down,81,100\n",
    "experts": (
        "layer,expert,cluster,prose,code\n2,0,a,1,1\n2,1,b,1,1\n"
        "5,0,a,0,100\n5,1,a,10,100\n5,2,b,10,0\n5,3,b,0,0\n"
    ),
}


@pytest.fixture
def record(tmp_path):
    for name, text in RECORD.items():
        (tmp_path / f"{name}.csv").write_text(text)
    return tmp_path


def test_curves_start_at_the_selected_step(record):
    view = PretrainingView(record)
    assert view.panels["results"].rows == (("pinned", "20M", "2M", "30M", "2.500", "2.250"),)
    assert [line.x.tolist() for line in view.panels["loss"].lines] == [[50, 100], [100]]
    assert [(span.start, span.end) for span in view.panels["loss"].spans] == [(40, 45), (80, 100)]
    view.set(first_step=60)
    assert [span.text for span in view.panels["loss"].spans] == ["cool-down"]


def test_sources_count_equally_and_unused_experts_are_left_out(record):
    view = SpecializationView(record)
    bars = view.panels["experts"]
    assert bars.names == ("2", "1", "0")
    assert {name: shares.tolist() for name, shares, _ in bars.parts} == {
        "prose": [100, 50, 0],
        "code": [0, 50, 100],
    }
    assert bars.caption.startswith("2 of 4 experts")
    assert [load.tolist() for _, load, _ in view.panels["clusters"].parts] == [[25, 25], [50, 0]]
    view.set(layer=2)
    assert view.panels["experts"].caption.startswith("0 of 2 experts")


@pytest.mark.parametrize("text", ["", "model,loss\npinned,2\n", RECORD["results"].replace("2.5", "low")])
def test_malformed_table_is_named(record, text):
    (record / "results.csv").write_text(text)
    with pytest.raises(ViewError, match=r"results\.csv: not a record"):
        PretrainingView(record)
