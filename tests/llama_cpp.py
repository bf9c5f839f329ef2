"""Converts exports to GGUF, and queries them in a real `llama-server` on loopback. `make llama-cpp` installs both.

For example:

    with serve(convert_model(exported, tmp_path / "model.gguf")) as server:
        answer = server.chat("Who are you?")
"""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from moe_fragment.launch.processes import free_port
from tests.patience import scale_timeout

_SERVER = shutil.which("llama-server")
CONVERTERS = Path(_SERVER or "").resolve().parent.parent / "converters"
"""The directory with llama.cpp's Python scripts."""
MISSING = "" if _SERVER and CONVERTERS.is_dir() else "llama.cpp is not installed; run `make llama-cpp`"
"""The reason to skip a test that needs llama.cpp; empty if it is installed."""
_PR_SET_PDEATHSIG = 1


def convert_model(model: Path, gguf: Path, dtype: str = "auto") -> Path:
    """Convert a transformers directory to the file `gguf`. `dtype` is `auto`, `f32`, `f16`, `bf16` or `q8_0`."""
    run_converter("convert_hf_to_gguf.py", model, "--outfile", gguf, "--outtype", dtype)
    return gguf


def run_converter(script: str, *arguments: str | Path) -> None:
    """Run one of llama.cpp's Python scripts without access to the Hugging Face Hub."""
    result = subprocess.run(
        [sys.executable, CONVERTERS / script, *arguments],
        env={**os.environ, "HF_HUB_OFFLINE": "1"},
        capture_output=True,
        text=True,
        timeout=scale_timeout(600),
        check=False,
    )
    assert result.returncode == 0, result.stderr[-3000:]


class Client:
    """Sends requests to a `llama-server`."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}"
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def chat(self, question: str, *, system: str | None = None, max_tokens: int = 64) -> str:
        """Return the greedy answer to a question, under the model's chat template."""
        messages = [] if system is None else [{"role": "system", "content": system}]
        messages.append({"role": "user", "content": question})
        body = {"messages": messages, "temperature": 0, "max_tokens": max_tokens}
        return self.request("/v1/chat/completions", body)["choices"][0]["message"]["content"]

    def log_probabilities(self, tokens: Sequence[int], vocabulary_size: int) -> list[float]:
        """Return the log-probability of every token after the prompt `tokens`."""
        body = {
            "prompt": list(tokens),
            "n_predict": 1,
            "n_probs": vocabulary_size,
            "cache_prompt": False,
            # The server withholds a token that is incomplete UTF-8. The bias does not affect the reported values.
            "logit_bias": [[ord("a"), 1000]],
        }
        (position,) = self.request("/completion", body)["completion_probabilities"]
        by_token = {entry["id"]: entry["logprob"] for entry in position["top_logprobs"]}
        return [by_token[token] for token in range(vocabulary_size)]

    def request(self, path: str, body: dict[str, Any] | None = None) -> Any:
        """Post `body` as JSON, or send a GET request without it, and return the decoded response."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._url + path, data, {"Content-Type": "application/json"})
        try:
            with self._opener.open(request, timeout=scale_timeout(300)) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            error.close()  # it holds the response
            raise


@contextmanager
def serve(gguf: Path, *options: str | Path) -> Iterator[Client]:
    """Run `llama-server` on a model, with further `options` such as `"--lora", adapter`."""
    port = free_port()
    command = ["llama-server", "--model", gguf, "--host", "127.0.0.1", "--port", str(port), "--offline"]
    command += ["--threads", "1", "--parallel", "1", "--ctx-size", "1024", "--no-warmup", *options]
    prctl = ctypes.CDLL(None).prctl
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        )
        try:
            client = Client(port)
            if not _wait_until_ready(client, process):
                log.seek(0)
                raise RuntimeError(f"llama-server has not started:\n{log.read()[-3000:]}")
            yield client
        finally:
            process.kill()
            process.wait()


def _wait_until_ready(client: Client, process: subprocess.Popen[bytes]) -> bool:
    deadline_s = time.monotonic() + scale_timeout(120)
    while process.poll() is None and time.monotonic() < deadline_s:
        try:
            client.request("/health")
        except OSError:
            time.sleep(0.1)
        else:
            return True
    return False
