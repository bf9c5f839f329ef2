"""`retire` edits the user's files only if the run can continue with them."""

import pytest

from moe_fragment.catalog.pieces import Kind
from moe_fragment.launch import retirement
from moe_fragment.launch.retirement import Retirement, retire
from moe_fragment.observe import RunWriter
from moe_fragment.schema import ConfigError
from tests.catalog.builders import catalog_of, piece

TOPOLOGY = """\
clusters:
- {name: ada, processes: 1}
- name: bob # the small site
  hosts:
  - {host: oregon, slots: 1}
- {name: cyd, processes: 1}
links:
- {between: [ada, bob], bandwidth: 1 Gbit/s, rtt: 10 ms}
- {between: [ada, cyd], bandwidth: 2 Gbit/s, rtt: 10 ms} # measured
- {from: bob, to: cyd, bandwidth: 1 Gbit/s, rtt: 10 ms}
- {from: cyd, to: bob, bandwidth: 1 Gbit/s, rtt: 10 ms}
"""
SETTINGS = """\
name: run
script: train.py
train:
  shares: {ada: 1, bob: 2, cyd: 3} # by speed
placement:
  failed_over: [bob]
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(retirement, "_check_retiring_hosts", lambda cluster: None)
    monkeypatch.setattr(retirement, "survey_sites", lambda config: ([], {}))
    (tmp_path / "train.py").touch()
    (tmp_path / "fleet.yaml").write_text(f"topology: sites.yaml\n{SETTINGS}")
    (tmp_path / "sites.yaml").write_text(TOPOLOGY)
    for name in ("ada", "bob", "cyd"):
        directory = tmp_path / "runs" / "run" / name
        RunWriter(
            directory, cluster=name, clusters=("ada", "bob", "cyd"), layers=1, experts=3, emulated=False
        ).close()
    return tmp_path


def run(project, cluster, *overrides, **options):
    request = Retirement(recipe=project / "fleet.yaml", overrides=overrides, cluster=cluster, **options)
    return retire(request, quiet=True, report=lambda message: None)


def contents(project):
    return {path.name: path.read_text() for path in project.iterdir() if path.is_file()}


@pytest.mark.parametrize("is_inline", [False, True])
def test_cluster_disappears_from_every_field_and_comments_stay(project, is_inline):
    if is_inline:
        indented = "".join(f"  {line}\n" for line in TOPOLOGY.splitlines())
        (project / "fleet.yaml").write_text(f"topology:\n{indented}{SETTINGS}")
        (project / "sites.yaml").unlink()
    for _ in range(2):
        assert run(project, "bob", from_backup=True) == ['placement.retire_from_backup=["bob"]']
    text = "".join(contents(project).values())
    assert "bob" not in text
    assert "# measured" in text
    assert "{ada: 1, cyd: 3}" in text
    assert "# by speed" in text


@pytest.mark.parametrize(
    ("cluster", "overrides", "hosts", "message"),
    [
        ("dan", [], [], "unknown cluster 'dan', expected one of ada, bob .on oregon., cyd"),
        ("bob", ["fabric.min_clusters=3"], [], "fabric.min_clusters"),
        ("bob", ["topology.coordinator=oregon:29400"], [], "command line"),
        ("bob", ["name=other"], [], "holds no run"),
        ("bob", [], ["one", "two"], "expected 1 for cluster bob, got 2"),
        ("bob", [], ["-oProxyCommand=x"], "expected a host name"),
        ("ada", [], ["one"], "not started over ssh"),
    ],
)
def test_refusal_changes_no_file(project, cluster, overrides, hosts, message):
    before = contents(project)
    with pytest.raises(ConfigError, match=message):
        run(project, cluster, *overrides, hosts=hosts)
    assert contents(project) == before


@pytest.mark.parametrize("hosts", [(), ["gpu-7"]])
def test_nothing_changes_without_a_backup(project, monkeypatch, hosts):
    names = ("ada", "bob", "cyd")
    pieces = [piece(name, 40, ["bob"], clusters=names) for name in ("ada", "cyd")]
    monkeypatch.setattr(retirement, "survey_sites", lambda _: ([*catalog_of(*pieces).listings], {}))
    before = contents(project)
    with pytest.raises(ConfigError, match="no other cluster has a backup of the experts of cluster bob"):
        run(project, "bob", from_backup=True, hosts=hosts)
    assert contents(project) == before
    pieces.append(piece("bob", 20, clusters=names, kind=Kind.BACKUP, host="ada"))
    run(project, "bob", from_backup=True, hosts=hosts)
    assert contents(project) != before
