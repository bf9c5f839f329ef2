"""Selects, isolates and groups the tests. Keep this module light: every test run imports it."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import hypothesis
import pytest

from moe_fragment.import_speedup import heavy_imports
from tests.fleet.harness import Fleets
from tests.groups import KEEPS_FLEETS, group_for_workers
from tests.patience import FACTOR, scale_timeout
from tests.pieces import (
    EXTENDED,
    ONLINE,
    PIECES,
    REFERENCE,
    can_contain,
    find_piece,
    is_listed_extended,
    is_listed_slow,
)
from tests.warm import warm

# Libraries read these on import. With more than one thread each, the ranks of a fleet compete for the cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("DS_ACCELERATOR", "cpu")
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
os.environ["NO_GCE_CHECK"] = "true"
os.environ["GCSFS_NO_TELEMETRY"] = "true"

# No time limits: the first example pays for lazy imports, and the machine may be busy with a fleet.
hypothesis.settings.register_profile(
    "random", deadline=None, derandomize=False, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.register_profile("seeded", hypothesis.settings.get_profile("random"), derandomize=True)
hypothesis.settings.load_profile("seeded")

_NODE_IDS = pytest.StashKey[list[str]]()
_FLEETS = pytest.StashKey[Fleets]()
_FLEET_TIMEOUT_S = 400.0  # above the harness's own time-outs, whose messages are better
_BROWSERS = ("chromium", "chromium-browser", "google-chrome")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--piece", choices=PIECES, help="run one piece of the suite; see tests/pieces.py")


def pytest_configure(config: pytest.Config) -> None:
    for piece, reason in ONLINE.items():
        config.addinivalue_line("markers", f"{piece}: {reason}; needs --piece {piece}")
    # `nohup` and `&` ignore these signals, and commands under test would inherit that. A handler is not inherited.
    for number in (signal.SIGHUP, signal.SIGINT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    if config.getoption("piece") != REFERENCE:
        # The cache is empty, so that a test that needs the hub also fails on a machine that has the files.
        cache = tempfile.TemporaryDirectory(prefix="hub-")
        config.add_cleanup(cache.cleanup)
        os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_CACHE=cache.name)
        # Local hubs answer at once. A huge timeout, as is set for some mirrors, overflows in httpcore2 2.19.
        os.environ.pop("HF_HUB_ETAG_TIMEOUT", None)
        # The conftest.py of a path on the command line is imported before this hook runs.
        if constants := sys.modules.get("huggingface_hub.constants"):
            constants.HF_HUB_OFFLINE = True
            constants.HF_HUB_CACHE = cache.name
            constants.HF_HUB_ETAG_TIMEOUT = constants.DEFAULT_ETAG_TIMEOUT


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from traversing the imported libraries, during collection and in every test."""
    with heavy_imports():
        return (yield)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if collection_path.suffix != ".py" or not collection_path.is_relative_to(config.rootpath):
        return None
    module = collection_path.relative_to(config.rootpath).as_posix()
    return None if can_contain(module, config.getoption("piece")) else True


def pytest_report_header() -> str:
    return f"deadlines: {FACTOR:g} times those of two quiet cores"


@pytest.hookimpl(tryfirst=True)  # before `-m` reads the markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.stash[_NODE_IDS] = [item.nodeid for item in items]
    _select_piece(config, items)
    group_for_workers(items)
    for item in items:
        if "fleets" in getattr(item, "fixturenames", ()) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(_FLEET_TIMEOUT_S))
    gpu = [item for item in items if item.get_closest_marker("gpu")]
    if gpu and not _has_accelerator():
        for item in gpu:
            item.add_marker(pytest.mark.skip(reason="no accelerator on this machine"))
    if not any(shutil.which(name) for name in _BROWSERS):
        for item in items:
            if item.get_closest_marker("browser"):
                item.add_marker(pytest.mark.skip(reason="no Chromium on this machine"))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Scale each test's timeout by the machine's load when the test starts."""
    asked_s = item.config.getoption("timeout")
    marker = item.get_closest_marker("timeout")
    limit_s = (
        marker.args[0] if marker else float(item.config.getini("timeout") if asked_s is None else asked_s)
    )
    item.add_marker(pytest.mark.timeout(scale_timeout(limit_s)), append=False)  # the closest marker counts
    return (yield)


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    # Idle ranks take time from the tests that follow, so fleets end with the last module that shares them.
    running = item.config.stash.get(_FLEETS, None)
    if running and nextitem and item.stash[KEEPS_FLEETS] and not nextitem.stash[KEEPS_FLEETS]:
        running.close()


@pytest.fixture(scope="session")
def fleets(pytestconfig: pytest.Config) -> Iterator[Fleets]:
    """Provide running fleets: `fleets(2, 1)` has one cluster of two ranks and one of one rank."""
    running = Fleets()
    pytestconfig.stash[_FLEETS] = running
    try:
        yield running
    finally:
        running.close()


@pytest.fixture
def warm_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the test's subprocesses and their descendants from the `tests.warm` server, which skips imports."""
    for name, value in warm().items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def collected_node_ids(pytestconfig: pytest.Config) -> list[str]:
    """The IDs of all collected tests, including deselected ones."""
    return pytestconfig.stash[_NODE_IDS]


def _select_piece(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the tests that `slow.toml` and `extended.toml` list, and deselect those outside the requested piece."""
    requested = config.getoption("piece")
    selected, deselected = [], []
    for item in items:
        if is_listed_slow(item.nodeid) or item.get_closest_marker(EXTENDED):
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("slow") and is_listed_extended(item.nodeid):
            item.add_marker(EXTENDED)
        piece = find_piece(item.nodeid, {marker.name for marker in item.iter_markers()})
        if piece in ONLINE and requested is None:
            item.add_marker(pytest.mark.skip(reason=f"{ONLINE[piece]}; pass --piece {piece}"))
        (selected if requested in (None, piece) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def _has_accelerator() -> bool:
    import torch  # imported only if a GPU test was collected

    return torch.accelerator.is_available()
