"""An object store that is unavailable at startup is waited for, with a limit, and is never taken for invalid input."""

import sys

import pytest
import yaml

from moe_fragment import cli
from moe_fragment.coordination import (
    SECRET,
    FleetError,
    LeaderElection,
    check_store,
    is_fleet_training_in_store,
    leader_election,
)
from moe_fragment.coordination.change_request import running_clusters
from moe_fragment.coordination.object_store import client
from tests.launch.test_processes import keep_handlers
from tests.patience import scale_timeout
from tests.s3 import BUCKET, s3
from tests.train.runs import recipe_for

pytestmark = pytest.mark.slow
ADDRESS = f"s3://{BUCKET}/runs"


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv(SECRET, "0123456789abcdef" * 2)
    with s3(monkeypatch.setenv) as running:
        yield running


@pytest.mark.parametrize(
    ("start", "error", "code"),
    [
        (None, "SlowDown", 1),
        # Platforms retry this code a few times, but would retry 75 without a limit.
        ({"skypilot": {}}, "SlowDown", 1),
        ({"kubernetes": {"image": "moe:1"}}, "SlowDown", 1),
        ({"skypilot": {}}, "AccessDenied", 2),
    ],
)
def test_exit_code_of_join(server, tmp_path, monkeypatch, capfd, start, error, code):
    recipe = recipe_for(tmp_path, sizes=(1, 1))
    recipe["fabric"] = {
        "object_store": ADDRESS,
        "heartbeat_timeout": "0.5 s",
        "exchange_timeout": "1 s",
        "quorum_timeout": "1.5 s",
        "join_timeout": "2 s",
    }
    recipe["sync"] = {"strategy": "diloco"}
    recipe["experts"] = {"exchange": "replicas"}
    for cluster in recipe["topology"]["clusters"]:
        cluster["start"] = start
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    server.error_for = lambda _: error
    monkeypatch.setattr(sys, "argv", ["moe-fragment", "join", str(path), cluster["name"]])
    with keep_handlers(), pytest.raises(SystemExit) as raised:
        cli.main()
    output = capfd.readouterr().err
    assert raised.value.code == code, output
    if error == "SlowDown":
        assert "failed and will be retried" in output
        assert "has been unavailable for 2 s" in output
    else:
        assert "access is denied" in output


def test_wait_reports_progress_until_the_store_returns(server, monkeypatch):
    monkeypatch.setattr(client, "_REPORT_S", 0.0)
    messages = []
    server.error_for = lambda _: "SlowDown" if server.refused < 3 else None
    check_store(ADDRESS, scale_timeout(60), messages.append)
    assert sum(message.startswith(f"waiting for object store {ADDRESS} (") for message in messages) == 3


@pytest.mark.parametrize("served", [0, 1])
def test_queries_give_up(server, monkeypatch, served):
    monkeypatch.setattr(leader_election, "_QUERY_TIMEOUT_S", 0.2)
    server.error_for = lambda _: "SlowDown" if server.requests.total() >= served else None
    assert running_clusters(ADDRESS) is None
    server.requests.clear()
    with pytest.raises(FleetError, match="has been unavailable"):
        is_fleet_training_in_store(ADDRESS, 60.0)


def test_gateway_gives_up_only_during_startup(server):
    options = {"clusters": 2, "heartbeat_timeout_s": 60.0, "startup_timeout_s": 0.0}
    server.error_for = lambda _: "SlowDown"
    with pytest.raises(FleetError, match="has been unavailable"):
        LeaderElection(ADDRESS, **options)
    server.error_for = lambda _: None
    election = LeaderElection(ADDRESS, **options)
    election.finish_startup()
    server.error_for = lambda _: "SlowDown" if server.refused < 5 else None
    assert not election.has_leader
    assert not election.failure
    election.close()
