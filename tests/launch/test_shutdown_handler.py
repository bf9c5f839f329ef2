"""A signal stops a launcher gracefully if its clusters have begun to train by the time that it arrives."""

import signal
from unittest import mock

import pytest

from moe_fragment.launch.processes import stop_on_signals


def test_signal_asks_whether_there_is_work_to_save():
    has_work = mock.Mock(side_effect=[False, True])
    with stop_on_signals() as shutdown:
        shutdown.graceful_stop = mock.Mock()
        shutdown.has_work_to_save = has_work
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        shutdown.graceful_stop.assert_not_called()
        shutdown.install()
        signal.raise_signal(signal.SIGTERM)
        shutdown.graceful_stop.assert_called_once()
