"""A Hub outage is not invalid input. The real loaders talk to a failing Hub on the loopback interface."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock

import pytest

from moe_fragment.data.text_source import hub_documents
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.launch.exit_codes import input_error_code
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.schema import ConfigError
from moe_fragment.train import main as rank

REVISION = "a" * 40


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.server.status != "disconnect":
            self.send_response(self.server.status)
            if self.server.status == 404:
                self.send_header("X-Error-Code", "RepoNotFound")
            self.end_headers()

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        for name, value in {
            "huggingface_hub.constants.ENDPOINT": url,
            "huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE": url
            + "/{repo_id}/resolve/{revision}/{filename}",
            "huggingface_hub.constants.HF_HUB_CACHE": str(tmp_path),
            "huggingface_hub.constants.HF_HUB_OFFLINE": False,
            "huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY": True,
            "huggingface_hub.hf_api.api.endpoint": url,
            "datasets.config.HF_ENDPOINT": url,
            "datasets.config.HF_HUB_OFFLINE": False,
            "socket.getaddrinfo": lambda *_, **__: [(2, 1, 6, "", server.server_address)],  # no other host
            "time.sleep": lambda _: None,  # the client's own backoff
        }.items():
            monkeypatch.setattr(name, value)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def load_weights(cache):
    """Load a model of which only the configuration is cached."""
    snapshot = cache / "models--acme--model" / "snapshots" / REVISION
    snapshot.mkdir(parents=True)
    (snapshot / "config.json").write_text('{"model_type": "mixtral"}')
    return Pretrained("acme/model", revision=REVISION).tensors


LOADERS = {
    "config": lambda _: Pretrained("acme/model"),
    "weights": load_weights,
    "tokenizer": lambda _: load_tokenizer("acme/model"),
    "dataset": lambda cache: hub_documents("acme/data", None, "train", "text", "data", cache),
}


@pytest.mark.parametrize("what", LOADERS)
@pytest.mark.parametrize(("status", "code"), [(503, 1), (429, 1), ("disconnect", 1), (404, 2)])
def test_only_an_outage_lets_the_cluster_restart(hub, tmp_path, what, status, code):
    hub.status = status
    with (
        mock.patch.object(rank.Recipe, "load", side_effect=lambda *_: LOADERS[what](tmp_path)),
        mock.patch.object(rank.logging, "basicConfig"),
        mock.patch.object(rank, "_exit", side_effect=SystemExit) as exit_rank,
        pytest.raises(SystemExit),
    ):
        rank.main(["--recipe", "recipe.yaml"])
    record, actual, _ = exit_rank.call_args.args
    assert actual == code, record
    assert "cannot be loaded" in record.message


@pytest.mark.parametrize("what", ["config", "tokenizer", "dataset"])
def test_offline_mode_is_not_an_outage(tmp_path, what):
    with pytest.raises(ConfigError) as error:
        LOADERS[what](tmp_path)
    assert input_error_code(error.value) == 2
