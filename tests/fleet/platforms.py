"""Run the commands of generated jobs on this machine, with the environment that SkyPilot or Kubernetes documents.

Every node has its own home and working directory, and receives only the secrets that the printed commands pass on.
Mount points are replaced by temporary directories, and the nodes' addresses by loopback.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import yaml

from tests.fleet.commands import BIN, Command, no_leaked_processes
from tests.stand_ins.sky import upload

BASH = shutil.which("bash") or "bash"
SECRET = "0123456789abcdef $HOME '\"" * 2


def printed_arguments(commands: list[str], program: str) -> list[str]:
    """Return the arguments that `program` receives when a shell runs the first of `commands` that calls it."""
    command = next(command for command in commands if command.startswith(f"{program} "))
    script = f"{program}() {{ printf '%s\\0' \"$@\"; }}\n{command}"
    result = subprocess.run([BASH, "-c", script], capture_output=True, text=True, check=True)
    return result.stdout.split("\0")[:-1]


def printed_secret(commands: list[str]) -> tuple[str, dict[str, str]]:
    """Return the name and the entries of the Secret that `commands` create from files."""
    command = next(command for command in commands if "kubectl create secret generic" in command)
    kubectl = r"""printf %s "$4"; for word in "${@:5}"; do printf '\0%s\0' "$word"; cat "${word##*=}"; done"""
    output = subprocess.check_output([BASH, "-c", f"kubectl() {{ {kubectl}; }}\n{command}"], text=True)
    name, *words = output.split("\0")
    return name, {option.split("=")[1]: value for option, value in zip(words[::2], words[1::2], strict=True)}


class Job:
    """The nodes of one cluster, below `home`."""

    cold = False
    """Whether the nodes start without the warm server, so that their ranks are their own descendants."""

    def __init__(self, home: Path, stack: contextlib.ExitStack) -> None:
        self.volume = home / "volume"
        self._home, self._stack = home, stack
        self.volume.mkdir(parents=True)

    def _new_machine(self) -> tuple[Path, Path]:
        """Return an empty home directory and the working directory in it."""
        machine = self._home / f"machine{len([*self._home.glob('machine*')])}"
        (directory := machine / "sky_workdir").mkdir(parents=True)
        self._stack.enter_context(no_leaked_processes(directory))
        return machine, directory


class KubernetesJob(Job):
    """Does the kubelet's part. The image's working directory is a copy of the current one."""

    def __init__(
        self, home: Path, stack: contextlib.ExitStack, outcome: dict[str, Any], cluster: str
    ) -> None:
        super().__init__(home, stack)
        text = Path(outcome["directory"], f"{cluster}.kubernetes.yaml").read_text()
        self.objects = {document["kind"]: document for document in yaml.safe_load_all(text)}
        self.spec = self.objects["Job"]["spec"]
        self._secrets = dict([printed_secret(outcome["commands"])])
        self._image = Path.cwd()

    def start(self, rank: int) -> Command:
        """Start node `rank` on a new machine."""
        machine, directory = self._new_machine()
        shutil.copytree(self._image, directory, dirs_exist_ok=True)
        (container,) = self.spec["template"]["spec"]["containers"]
        variables = {"JOB_COMPLETION_INDEX": str(rank), **self._variables(container)}

        def expand(match: re.Match[str]) -> str:
            return "$" if match[0] == "$$" else variables.get(match[1], match[0])

        words = [
            re.sub(r"\$\$|\$\((.*?)\)", expand, word) for word in container["command"] + container["args"]
        ]
        for mount in container["volumeMounts"]:
            target = str(self._mount(mount["name"], machine))
            words = [word.replace(mount["mountPath"], target) for word in words]
            variables = {name: value.replace(mount["mountPath"], target) for name, value in variables.items()}
        return Command(directory, *words, cold=self.cold, HOME=str(machine), **variables)

    def action_on(self, code: int) -> str:
        """Return what the Job's failure policy does with a pod that exits with `code`."""
        rules = (rule for rule in self.spec["podFailurePolicy"]["rules"] if "onExitCodes" in rule)
        return next((rule["action"] for rule in rules if code in rule["onExitCodes"]["values"]), "Count")

    def _variables(self, container: dict[str, Any]) -> dict[str, str]:
        variables, names = {}, {}
        if service := self.objects.get("Service"):
            pod, name = self.spec["template"], service["metadata"]["name"]
            assert pod["spec"]["subdomain"] == name
            assert service["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
            names[f"{self.objects['Job']['metadata']['name']}-0.{name}"] = "127.0.0.1"
        for source in container["envFrom"]:
            variables |= self._secrets[source["secretRef"]["name"]]
        for entry in container["env"]:
            if reference := entry.get("valueFrom", {}).get("secretKeyRef"):
                variables[entry["name"]] = self._secrets[reference["name"]][reference["key"]]
            else:
                variables[entry["name"]] = names.get(entry["value"], entry["value"])
        return variables

    def _mount(self, name: str, machine: Path) -> Path:
        (volume,) = (volume for volume in self.spec["template"]["spec"]["volumes"] if volume["name"] == name)
        if "persistentVolumeClaim" in volume:
            return self.volume
        (machine / name).mkdir()
        if "configMap" in volume:
            assert volume["configMap"]["name"] == self.objects["ConfigMap"]["metadata"]["name"]
            for file, text in self.objects["ConfigMap"]["data"].items():
                (machine / name / file).write_text(text)
        return machine / name


class SkyPilotJob(Job):
    """Does SkyPilot's part on AWS, except that the installed package stands in for the task's `setup`."""

    def __init__(
        self, home: Path, stack: contextlib.ExitStack, outcome: dict[str, Any], cluster: str
    ) -> None:
        super().__init__(home, stack)
        self.task = yaml.safe_load(Path(outcome["directory"], f"{cluster}.skypilot.yaml").read_text())
        words = printed_arguments(outcome["commands"], "sky")
        names = [name for option, name in itertools.pairwise(words) if option == "--secret"]
        assert set(self.task["secrets"]) <= set(names)
        self._secrets = {name: os.environ[name] for name in names}
        self.metadata: dict[int, MetadataServer] = {}
        self._machines: dict[int, Path] = {}

    def _provision(self) -> tuple[Path, Path]:
        """Upload the task's files to a new machine, and return its home and working directory."""
        machine, directory = self._new_machine()
        if "workdir" in self.task:
            upload(Path(self.task["workdir"]), directory)
        for target, source in self.task["file_mounts"].items():
            upload(Path(source), machine / target.removeprefix("~/"))
        if (files := machine / ".moe-fragment/files").exists():
            shutil.copytree(files, directory, dirs_exist_ok=True)
        return machine, directory

    def start(self, rank: int) -> Command:
        """Start node `rank` on a new machine."""
        machine, directory = self._provision()
        self._machines[rank], self.metadata[rank] = machine, self._stack.enter_context(metadata_server())
        (activate := machine / ".moe-fragment/venv/bin/activate").parent.mkdir(parents=True)
        activate.write_text(f'PATH="{BIN}:$PATH"\n')
        script, nodes = self.task["run"], self.task["num_nodes"]
        for path in self.task.get("volumes", ()):
            script = script.replace(path, str(self.volume))
        variables = {
            "SKYPILOT_NODE_RANK": str(rank),
            "SKYPILOT_NUM_NODES": str(nodes),
            "SKYPILOT_NODE_IPS": "\n".join(f"127.0.0.{index + 1}" for index in range(nodes)),
            **self.metadata[rank].variables,
            **self._secrets,
        }
        return Command(directory, BASH, "-c", script, cold=self.cold, HOME=str(machine), **variables)

    def run_preemption_hook(self) -> Command:
        """Run the hook on node 0, as SkyPilot does when Kubernetes evicts that pod."""
        (hook,) = self.task["config"]["hooks"]
        assert hook["events"] == ["preemption"]
        machine = self._machines[0]
        return Command(machine / "sky_workdir", "/bin/sh", "-c", hook["run"], cold=True, HOME=str(machine))


class MetadataServer(HTTPServer):
    """The spot interruption item of AWS's instance metadata service (IMDSv2), on loopback."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _MetadataHandler)
        self.notice: bytes | None = None
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.variables = {
            "SKYPILOT_CLUSTER_INFO": json.dumps(
                {"cluster_name": "job", "cloud": "AWS", "region": "us-west-2"}
            ),
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": self.url,
            "AWS_EC2_METADATA_DISABLED": "false",
        }

    def interrupt(self) -> None:
        """Announce the interruption."""
        self.notice = b'{"action": "terminate", "time": "2026-09-18T08:22:00Z"}'


class _MetadataHandler(BaseHTTPRequestHandler):
    server: MetadataServer

    def do_PUT(self) -> None:
        is_valid = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
        self._respond(b"token" if is_valid else None)

    def do_GET(self) -> None:
        has_token = self.headers["X-aws-ec2-metadata-token"] == "token"
        is_valid = has_token and self.path == "/latest/meta-data/spot/instance-action"
        self._respond(self.server.notice if is_valid else None)

    def _respond(self, body: bytes | None) -> None:
        self.send_response(404 if body is None else 200)
        self.end_headers()
        self.wfile.write(body or b"")

    def log_message(self, *_: Any) -> None:
        pass


@contextlib.contextmanager
def metadata_server() -> Iterator[MetadataServer]:
    with MetadataServer() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def evict(pod: Command) -> None:
    """Signal only the container's main process, as the kubelet does."""
    pod.process.send_signal(signal.SIGTERM)
