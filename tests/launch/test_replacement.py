"""A `join` whose cluster was replaced exits, and any other restarts its cluster. The ranks are fake processes."""

from __future__ import annotations

import contextlib
import sys

import pytest
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.coordination import Coordinator, LeaderElection, Member
from moe_fragment.coordination.instance import INSTANCE, has_other_instance
from moe_fragment.fabric.membership import new_attempt_id
from moe_fragment.launch import LaunchError, cluster_supervisor, restart_policy
from moe_fragment.launch.nodes.main import _sharing_exit_code
from moe_fragment.launch.nodes.state import Order, StateFile, WorkerStatus
from moe_fragment.launch.processes import Launcher
from moe_fragment.launch.replacement import REPLACED, ClusterReplacedError
from moe_fragment.run_directory import RunLock
from tests.coordination.gateways import member
from tests.launch.fake_ranks import reports
from tests.launch.test_join import TRAINS
from tests.launch.test_join import recipe as recipe
from tests.launch.test_processes import keep_handlers
from tests.patience import scale_timeout

EVICTED = f"{TRAINS}exit(1)"
REFUSED = "print('phase: waiting for the other clusters'); exit(1)"
LIMIT_S = scale_timeout(30.0)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def join(recipe, stack, monkeypatch):
    """Run `join`, which must use up the attempts. Each is code, and whose gateway is then connected, if any."""
    coordinator = stack.enter_context(contextlib.closing(Coordinator(2, heartbeat_timeout_s=LIMIT_S)))
    start = Launcher.run
    remaining = []

    def start_attempt(_command, directory, cluster, ranks, variables):
        code, holder = remaining.pop(0)
        if holder:
            monkeypatch.setenv(INSTANCE, variables[INSTANCE] if holder == "own" else "other")
            stack.callback(member(coordinator, "ada", life=new_attempt_id(), heartbeat_timeout_s=1.0).leave)
        return start([sys.executable, "-c", code], directory, cluster, ranks, variables)

    def run(*attempts):
        remaining.extend(attempts)
        with keep_handlers():
            result = CliRunner().invoke(
                app, ["join", str(recipe), "ada", "--coordinator", coordinator.address]
            )
        assert not remaining, result.output
        return result

    monkeypatch.setattr(Launcher, "run", start_attempt)
    monkeypatch.setattr(cluster_supervisor, "is_fleet_training", lambda *_: True)
    monkeypatch.setattr(cluster_supervisor, "_POLL_S", 0.01)
    monkeypatch.setattr(restart_policy, "_FIRST_WAIT_S", 0.05)
    return run


@pytest.mark.parametrize(
    "attempts",
    [[(EVICTED, "other")], [(EVICTED, None), (REFUSED, "other")]],
    ids=["while frozen", "while restarting"],
)
def test_replaced_instance_exits_without_a_restart(join, attempts):
    result = join(*attempts)
    assert result.exit_code == REPLACED
    assert "cluster ada was replaced" in result.stderr


def test_ranks_that_outlive_their_launcher_are_no_replacement(join):
    result = join((EVICTED, "own"), (f"{reports('restarted')}exit(2)", None))
    assert "moe-fragment: restarted" in str(result.exception)


def test_newcomer_whose_predecessor_is_still_alive_may_be_retried(join):
    assert type(join((REFUSED, "other")).exception) is LaunchError


def test_replacement_is_admitted_once_its_silent_predecessor_times_out(stack, monkeypatch):
    clock_s = [0.0]
    coordinator = Coordinator(2, heartbeat_timeout_s=LIMIT_S, now=lambda: clock_s[0])
    stack.callback(coordinator.close)
    monkeypatch.setattr(Member, "_heartbeat", lambda _: None)
    stack.callback(member(coordinator, "ada", life="frozen", heartbeat_timeout_s=LIMIT_S).leave)
    other_attempt = coordinator._state.other_attempt

    def let_the_holder_time_out(*arguments):
        holder = other_attempt(*arguments)
        if holder is not None:
            clock_s[0] += 2 * LIMIT_S
        return holder

    monkeypatch.setattr(coordinator._state, "other_attempt", let_the_holder_time_out)
    stack.callback(member(coordinator, "ada", life="replacement", heartbeat_timeout_s=LIMIT_S).leave)
    assert other_attempt("ada", "frozen").attempt == "replacement"
    # The replacement is silent too, so it does not keep the first instance from restarting.
    assert not has_other_instance(coordinator.address, "ada", "frozen", LIMIT_S)


@pytest.mark.slow
def test_replacement_is_found_through_an_object_store(stack, tmp_path):
    address = str(tmp_path / "fleet")
    assert not has_other_instance(address, "ada", "frozen", LIMIT_S)
    election = LeaderElection(address, clusters=2, heartbeat_timeout_s=LIMIT_S)
    stack.callback(election.close)
    replacement = Member(
        election,
        cluster="ada",
        names=("ada", "bob"),
        rail=0,
        rails=1,
        life="replacement-1",
        door=election.endpoint.address,
        heartbeat_timeout_s=5.0,
        patience_s=LIMIT_S,
        gone=lambda *_: None,
    )
    stack.callback(replacement.leave)
    assert has_other_instance(address, "ada", "frozen", LIMIT_S)
    assert not has_other_instance(address, "ada", "replacement", LIMIT_S)


@pytest.mark.parametrize("shares_volume", [False, True])
def test_replaced_first_node_ends_only_its_own_workers(stack, tmp_path, shares_volume):
    StateFile(tmp_path, 1, WorkerStatus).write(WorkerStatus(session="worker"))
    if shares_volume:
        stack.callback(RunLock(tmp_path).release)
    with pytest.raises(ClusterReplacedError), _sharing_exit_code(tmp_path, 2):
        raise ClusterReplacedError
    order = StateFile(tmp_path, 0, Order).read() or Order()
    assert order.exit_code == (None if shares_volume else REPLACED)
