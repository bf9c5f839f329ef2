import sys

import pytest
from huggingface_hub import constants

from moe_fragment import cli
from tests.starter.workspace import write_chats, write_hub_cache, write_topologies


@pytest.fixture(scope="session")
def shapes_cache(tmp_path_factory):
    cache = tmp_path_factory.mktemp("shapes")
    write_hub_cache(cache)
    return cache


@pytest.fixture
def run(shapes_cache, tmp_path, monkeypatch, capfd):
    """Runs a command next to data and topologies, checks its exit code, and returns its `out` and `err`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(shapes_cache))
    monkeypatch.setenv("HF_HUB_CACHE", str(shapes_cache))
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    write_chats(tmp_path / "chats.jsonl", rows=100, longest=800)
    write_topologies(tmp_path)

    def command(*words, code=0):
        monkeypatch.setattr(sys, "argv", ["moe-fragment", *words])
        with pytest.raises(SystemExit) as ended:
            cli.main()
        output = capfd.readouterr()
        assert ended.value.code == code, output.err
        return output

    return command


@pytest.fixture
def fast_host(monkeypatch):
    """Keep the host's time out of plans. It rules out small micro-batches, and so pipelines of short examples."""
    monkeypatch.setattr("moe_fragment.planning.sites.GPU_HOST_SLOWDOWN", 0.1)
