"""A test bed with a valid recipe, and helpers that inject faults into the recipe or the host."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.doctor import Diagnosis, diagnose
from moe_fragment.doctor.checks import accelerators, tcp
from tests.train.runs import recipe_for


@dataclass
class Bed:
    """The recipe, temporary directory and patches of one doctor test."""

    home: Path
    patch: pytest.MonkeyPatch
    stack: contextlib.ExitStack
    recipe: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    """Keyword arguments for `diagnose`."""

    def __post_init__(self) -> None:
        self.recipe = recipe_for(self.home, sizes=(1, 1))
        self.patch.setattr(tcp, "SETTINGS", self.home / "tcp")
        tcp.SETTINGS.mkdir()

    def cluster(self, **fields: Any) -> None:
        """Change cluster ada."""
        self.recipe["topology"]["clusters"][0].update(fields)

    def on_hosts(self, *names: str, **fields: Any) -> None:
        """Give cluster ada these hosts and put bob on another one. All addresses belong to this machine."""
        ada, bob = self.recipe["topology"]["clusters"]
        del ada["processes"], bob["processes"]
        ada.update({"hosts": [{"host": name, "slots": 1} for name in names], **fields})
        bob["hosts"] = [{"host": "127.0.0.9", "slots": 1}]
        self.options["cluster"] = "ada"

    def long_link(self, **settings: str) -> None:
        """Join two hosts by 10 Gbit/s and 30 ms, with these TCP settings."""
        self.on_hosts("127.0.0.1")
        self.recipe["topology"]["links"] = [{"between": "all", "bandwidth": "10 Gbit/s", "rtt": "30 ms"}]
        for name, value in settings.items():
            (tcp.SETTINGS / name).write_text(value)

    def program(self, name: str, script: str) -> None:
        """Put a fake executable first on PATH."""
        folder = self.home / "bin"
        folder.mkdir(exist_ok=True)
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
        self.patch.setenv("PATH", f"{folder}:/usr/bin:/bin")

    def gpus(
        self,
        number: int = 2,
        *,
        name: str = "NVIDIA H100 80GB HBM3",
        driver: str = "580.65.06",
        memory: int = 81559,
        used: int = 4,
        accelerator: str = "h100",
        ranks: int = 1,
    ) -> None:
        """Fake a host with these GPUs and a CUDA build of torch, and make the cluster require GPUs."""
        rows = "\n".join(f"{at}, GPU-{at}a, {name}, {driver}, {memory}, {used}" for at in range(number))
        self.program("nvidia-smi", f"cat <<END\n{rows}\nEND")
        self.torch("13.0")
        self.cluster(accelerator=accelerator, processes=ranks)

    def torch(self, cuda: str | None) -> None:
        """Fake a torch build for this CUDA version."""
        build = {"__version__": "2.13.0", **({"cuda": cuda} if cuda else {})}
        self.patch.setattr(accelerators, "_torch_build", lambda: build)

    def serve(self, talk: Callable[[socket.socket], Any]) -> str:
        """Start a loopback server with the given connection handler, and return its address."""
        listener = self.stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def welcome() -> None:
            with contextlib.suppress(OSError):
                while True:
                    connection, _ = listener.accept()
                    with connection, contextlib.suppress(OSError):
                        talk(connection)

        threading.Thread(target=welcome, daemon=True).start()
        self.stack.callback(listener.shutdown, socket.SHUT_RDWR)
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def diagnose(self, **options: Any) -> Diagnosis:
        """Run all checks against the test bed's recipe and host."""
        path = self.home / "recipe.yaml"
        path.write_text(yaml.safe_dump(self.recipe))
        return diagnose(path, **{**self.options, **options})
