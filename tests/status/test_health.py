"""The progress line, `status`, both reports and the live view show the same health."""

import html
import json
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
import yaml

from moe_fragment import cli
from moe_fragment.catalog.run import publish_listing
from moe_fragment.coordination import SECRET
from moe_fragment.launch.monitor import RunMonitor
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.observe import RunLog
from moe_fragment.observe.expert_balance import ExpertBalance, expert_balance
from moe_fragment.observe.layout import UPLOADED, Schema
from moe_fragment.planning.catalogue import accelerators, find_accelerator
from moe_fragment.planning.catalogue.links import INTERNET_USD_PER_GB
from moe_fragment.remote_storage import index
from moe_fragment.status import fleet_status, render_status, sources
from moe_fragment.status.report import summary_with_health
from moe_fragment.viz import LiveView, write_page
from tests.remote_storage.disks import PASSWORD, finish, save, uploader_for
from tests.viz.conftest import record  # noqa: F401 (fixture)

STEPS = 40
STEP_S = 36.0
TOTAL_STEPS = 1040
"""Ten hours remain."""
NAMES = ("ada", "bob")


@pytest.fixture
def recorded(tmp_path, record):  # noqa: F811
    """A balanced run with one layer of 32 experts, and no prices."""
    run = record(tmp_path / "run", clusters=2, layers=1, experts=32, train={"steps": TOTAL_STEPS})
    run.write(STEPS)
    for writer in run.writers:
        writer.evaluation(STEPS, 2.0, 100, {"web/loss": 2.5, "<b>code/loss": 1.5})
    change_metrics(run.home, lambda row: {"time": 1.7e9 + STEP_S * row["step"], "mfu": 0.25})
    return run


@pytest.fixture
def run(recorded):
    return recorded.home


def change_metrics(run, change, cluster="*"):
    for path in run.glob(f"{cluster}/metrics.jsonl"):
        rows = map(json.loads, path.read_text().splitlines())
        path.write_text("".join(json.dumps(row | change(row)) + "\n" for row in rows))


def change_topology(run, link=None, **clusters):
    for path in run.glob("*/topology.yaml"):
        topology = yaml.safe_load(path.read_text())
        for cluster in topology["clusters"]:
            cluster.update(clusters.get(cluster["name"], {}))
        topology["links"][0].update(link or {})
        path.write_text(yaml.safe_dump(topology))


def set_recent_load(run, load_E):
    for path in run.glob("*/load.bin"):
        records = np.fromfile(path, Schema.read(path.parent).records()["load.bin"])
        records["values"][-20:] = load_E
        path.write_bytes(records.tobytes() + b"an unfinished record")


def collapse(run):
    set_recent_load(run, [1000] * 6 + [0] * 26)


def save_backup(run, owner, holder, step):
    directory = run / holder / "copies" / owner
    save(directory, step, NAMES)
    (run / holder / "checkpoints").mkdir(exist_ok=True)


def status_text(run, capsys):
    return render_status(fleet_status(run))


def report_text(run, capsys):
    cli.report([run])
    return capsys.readouterr().out


def page_text(run, capsys):
    page = write_page(run).read_text()
    assert "<b>code" not in page
    return html.unescape(page)


def live_text(run, capsys):
    view = LiveView(run)
    view.close()
    assert view.health in view.children
    assert "<b>code" not in view.health.value
    return html.unescape(view.health.value)


def progress_text(run, capsys):
    monitor = RunMonitor(run, NAMES, ProgressLine(TOTAL_STEPS, "run"))
    change_metrics(run, lambda _: {"time": time.time()})  # Steps before the monitor's start are not shown.
    monitor.refresh([])
    return capsys.readouterr().err


@pytest.mark.parametrize(
    "view", [status_text, report_text, live_text, pytest.param(page_text, marks=pytest.mark.slow)]
)
def test_every_view_shows_the_whole_health(run, view, capsys):
    collapse(run)
    change_topology(run, ada={"usd_per_hour": 10}, bob={"usd_per_hour": 5})
    save_backup(run, "ada", "bob", 30)
    text = view(run, capsys)
    for expected in (
        "26 of 32 dead, 6 overloaded",
        "web 2.5000, <b>code 1.5000",
        "25.0 %",
        "about 10 h",
        "about 300 USD for rent",
        "ada: step 30 on bob, received ",
        "10 steps behind",
    ):
        assert expected in text


def test_progress_line_shows_a_collapse_but_not_a_few_dead_experts(run, capsys):
    set_recent_load(run, [100] * 30 + [0] * 2)
    assert "dead" not in progress_text(run, capsys)
    collapse(run)
    assert ", 26 of 32 experts dead, " in progress_text(run, capsys)


def test_live_view_follows_a_collapse(recorded):
    view = LiveView(recorded.home)
    view.stop()
    assert "0 of 32 dead" in view.health.value
    recorded.shares_LE = np.array([[1 / 6] * 6 + [0] * 26])
    recorded.write(20)
    view.refresh()
    view.close()
    assert "26 of 32 dead" in view.health.value


def test_few_tokens_say_nothing_about_experts(run):
    set_recent_load(run, [10] * 6 + [0] * 26)
    assert fleet_status(run)["experts"] is None


def test_masked_experts_are_not_dead(recorded):
    own_E = recorded.owner_LE[0] == 0
    recorded.shares_LE = own_E[None] / own_E.sum()
    recorded.write(20, without=("bob",))
    assert fleet_status(recorded.home)["experts"] == {"total": 16, "dead": 0, "overloaded": 0}


def test_one_cluster_sees_a_collapse_onto_the_experts_of_another(recorded):
    set_recent_load(recorded.home, 1000 * (recorded.owner_LE[0] == 1))
    assert expert_balance({recorded.home / "ada": STEPS}) == ExpertBalance(total=32, dead=16, overloaded=0)


def test_mfu_weighs_clusters_by_their_peak_rate(run):
    """Both clusters process as many tokens, so bob has three times the peak rate."""
    change_metrics(run, lambda _: {"mfu": 0.6}, "ada")
    change_metrics(run, lambda _: {"mfu": 0.2}, "bob")
    assert fleet_status(run)["mfu"] == pytest.approx(0.3)


def test_no_price_gives_no_cost(run):
    status = fleet_status(run)
    assert status["cost_left"] is None
    assert "USD" not in render_status(status)


def test_cost_uses_the_measured_traffic(run):
    change_topology(run, {"usd_per_gb": 0.09}, ada={"usd_per_hour": 10})
    traffic_usd = sum(RunLog(run).summary()["wan_bytes"].values()) / STEPS * 1000 * 0.09 / 1e9
    status = fleet_status(run)
    assert status["cost_left"] == {
        "usd": pytest.approx(200 + traffic_usd),
        "rent_usd": pytest.approx(200),
        "traffic_usd": pytest.approx(traffic_usd),
        "catalogue_priced": [],
        "unpriced": ["bob"],
    }
    assert f"200 for rent and {traffic_usd:.2f} for traffic" in render_status(status)
    assert "plus rent at an unknown price for bob" in render_status(status)


def test_catalogue_prices_are_named(run):
    change_topology(run, ada={"accelerator": "H100"}, bob={"usd_per_hour": 0})
    lowest_usd = accelerators()[find_accelerator(accelerators(), "H100")].usd_per_hour[0]
    status = fleet_status(run)
    assert status["cost_left"]["usd"] == pytest.approx(2 * lowest_usd * 10)
    assert status["cost_left"]["unpriced"] == []
    assert "with the lowest listed rent for ada" in render_status(status)


def test_cost_includes_uploads(recorded):
    run = recorded.home
    change_topology(run, ada={"region": "aws:us-east-1"})
    for path in run.glob("*/recipe.yaml"):
        path.write_text(yaml.safe_dump({"train": {"steps": TOTAL_STEPS, "remote_storage": "gs://bucket"}}))
    for step in (10, 20, 30):
        recorded.writers[0].event(UPLOADED, "uploaded", step=step, size_bytes=10**9, took_s=1.0)
    assert fleet_status(run)["cost_left"]["traffic_usd"] == pytest.approx(100 * INTERNET_USD_PER_GB)


def test_bucket_shows_the_same_from_the_ends_of_the_logs(run, tmp_path, monkeypatch):
    """The parts end in the middle of a record."""
    monkeypatch.setenv(SECRET, PASSWORD)
    monkeypatch.setattr(index, "PART_BYTES", 1001)
    monkeypatch.setattr(sources, "TAIL_BYTES", 3000)
    collapse(run)
    change_topology(run, {"usd_per_gb": 0.09}, ada={"usd_per_hour": 10})
    address = str(tmp_path / "store" / "run")
    for name in NAMES:
        finish(uploader_for(address, run / name))
    local = fleet_status(run)
    remote = fleet_status(address)
    assert remote["experts"] == local["experts"] == {"total": 32, "dead": 26, "overloaded": 6}
    assert remote["cost_left"]["rent_usd"] == local["cost_left"]["rent_usd"]
    assert remote["cost_left"]["traffic_usd"] == pytest.approx(local["cost_left"]["traffic_usd"], rel=0.3)


def copy_logs(run: Path, target: Path) -> Path:
    """Return what a launcher has of clusters on other disks."""
    for name in NAMES:
        publish_listing(run / name)
    return shutil.copytree(run, target, ignore=shutil.ignore_patterns("checkpoints", "copies"))


def test_launcher_sees_backups_on_other_disks_and_their_absence(run, tmp_path):
    for name in NAMES:
        save(run / name, 30, NAMES)
    assert fleet_status(run)["backups"] == {}, "clusters on one disk need no backups"
    change_topology(run, bob={"processes": None, "hosts": [{"host": "oregon", "slots": 2}]})
    assert fleet_status(copy_logs(run, tmp_path / "before"))["backups"] == {"ada": None, "bob": None}
    save_backup(run, "ada", "bob", 30)
    text = render_status(fleet_status(copy_logs(run, tmp_path / "after")))
    assert "ada: step 30 on bob" in text
    assert "bob: none" in text
    assert [*fleet_status(run / "bob")["backups"]] == ["ada"], "bob's backup may be on ada's disk"


def test_absent_holder_is_named(recorded):
    save_backup(recorded.home, "ada", "bob", 30)
    recorded.write(5, without=("bob",))
    text = render_status(fleet_status(recorded.home))
    assert "ada: step 30 on bob (absent)" in text
    assert "15 steps behind" in text


def test_report_survives_an_unreadable_checkpoint(run):
    save(run / "ada", 30, NAMES)
    (manifest,) = run.glob("ada/checkpoints/*/manifest.json")
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"version": 99}))
    summary = summary_with_health(RunLog(run))
    assert summary["health"] is None
    assert "health is unknown" in summary["warnings"][-1]
