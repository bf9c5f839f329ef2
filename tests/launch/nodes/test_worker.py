"""A node other than the first follows the first node's decisions."""

from unittest import mock

import pytest

from moe_fragment.launch.nodes import worker
from moe_fragment.run_directory import make_directory, write_finished_elsewhere
from moe_fragment.settings.recipe import load_config


@pytest.mark.timeout(60)
def test_worker_exits_if_the_first_node_has_found_the_run_finished(tmp_path):
    config = load_config("demo", [f"out={tmp_path}"])
    cluster = config.fleet().clusters[0]
    make_directory(config.run_directory / cluster.name)
    write_finished_elsewhere(config.run_directory / cluster.name, config.fingerprint())
    with mock.patch.object(worker, "node_launcher_command", return_value=[]), mock.patch("signal.signal"):
        assert worker.Worker(config, cluster, 1, []).run(grace_period_s=30.0) == 0
