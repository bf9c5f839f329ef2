"""Inject common problems into this host, and check that `doctor` reports each one with a fix."""

from __future__ import annotations

import re
import resource
import shutil
import socket
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from moe_fragment.coordination import Coordinator, coordinator
from moe_fragment.doctor import context as context
from moe_fragment.doctor.checks import files, limits
from moe_fragment.run_directory import RunLock, checkpoint_path, write_manifest
from tests.doctor.bed import Bed
from tests.patience import scale_timeout
from tests.train.runs import DEEPSPEED, ROOT, load

Injector = Callable[[Bed], None]
PROBLEMS: dict[str, tuple[Injector, str, str, str]] = {}
"""Maps each problem to the function that injects it and the expected severity, message and fix."""
HUGE = {"hidden_size": 8192, "moe_intermediate_size": 65536, "num_experts": 512}
"""Settings of a model that is too large for any test machine."""


def detects(severity: str, message: str, fix: str) -> Callable[[Injector], Injector]:
    def add(inject: Injector) -> Injector:
        PROBLEMS[inject.__name__] = inject, severity, message, fix
        return inject

    return add


@detects("error", "torch .* is built for CPUs only, but cluster ada trains on h100", "install torch's build")
def torch_without_cuda(bed: Bed) -> None:
    bed.gpus()
    bed.torch(None)


@detects("error", "driver 550.54.14 is too old for torch's CUDA 13.0, which needs 580", "install driver 580")
def old_driver(bed: Bed) -> None:
    bed.gpus(driver="550.54.14")


@detects("error", "driver does not work: Failed to initialize NVML: Driver/library version", "restart")
def broken_driver(bed: Bed) -> None:
    bed.gpus()
    bed.program("nvidia-smi", "echo 'Failed to initialize NVML: Driver/library version mismatch'; exit 18")


@detects("error", "2 ranks here need a GPU each, and this host has 1", "fewer processes")
def too_few_gpus(bed: Bed) -> None:
    bed.gpus(1, ranks=2)


@detects("error", "CUDA_VISIBLE_DEVICES shows 1 of this host's 2", "unset CUDA_VISIBLE_DEVICES")
def hidden_gpus(bed: Bed) -> None:
    bed.gpus(2, ranks=2)
    bed.patch.setenv("CUDA_VISIBLE_DEVICES", "1")


@detects("warning", "GPU 0 has 85.5 GB, 73.4 GB of which other processes hold", "nvidia-smi lists them")
def occupied_gpu(bed: Bed) -> None:
    bed.gpus(used=70000)


@detects("error", "GPU 0 has 1.05 MB, and weights and optimizer take", "ZeRO stage")
def small_gpu(bed: Bed) -> None:
    bed.gpus(memory=1, used=0)
    bed.recipe["model"]["config"]["hidden_size"] = 512


@detects("warning", "Tesla V100.* has no bf16 arithmetic, which the recipe asks for", "fp32")
def no_bf16(bed: Bed) -> None:
    bed.gpus(name="Tesla V100-SXM2-16GB", accelerator="v100")
    bed.recipe["deepspeed"]["config"] = str(DEEPSPEED / "zero1-bf16.json")


@detects("warning", "lists h100 for cluster ada, but this host has NVIDIA A100", "correct `accelerator`")
def another_accelerator(bed: Bed) -> None:
    bed.gpus(name="NVIDIA A100-SXM4-80GB")


@detects("warning", "/dev/shm has 67.1 MB free, and NCCL may need", "--shm-size=1g")
def little_shared_memory(bed: Bed) -> None:
    bed.gpus(ranks=2)
    measure = shutil.disk_usage
    small = SimpleNamespace(free=64 * 2**20)
    bed.patch.setattr(shutil, "disk_usage", lambda path: small if path == limits.SHARED else measure(path))


@detects("warning", "deepspeed 0.16.0 is outside the supported range", "pip install 'deepspeed.*0.20.4")
def old_deepspeed(bed: Bed) -> None:
    folder = bed.home / "site" / "deepspeed-0.16.0.dist-info"
    folder.mkdir(parents=True)
    (folder / "METADATA").write_text("Metadata-Version: 2.1\nName: deepspeed\nVersion: 0.16.0\n")
    bed.patch.syspath_prepend(str(folder.parent))


@detects("error", "ranks cannot start: ImportError: cannot import name 'PipelineModule'", "pip check")
def incompatible_deepspeed_internals(bed: Bed) -> None:
    """Shadow DeepSpeed with a package that lacks the expected names, in a fresh process."""
    package = bed.home / "site" / "deepspeed"
    kept = "get_accelerator = groups = BackwardPass = RecvGrad = SendActivation = TrainSchedule = object\n"
    for name in ("", "accelerator", "pipe", "runtime/pipe/schedule", "utils"):
        (package / name).mkdir(parents=True, exist_ok=True)
        (package / name / "__init__.py").write_text(kept)
    bed.patch.setenv("PYTHONPATH", f"{package.parent}:{ROOT}")


@detects("error", "the open-file limit on this host is 1024", "ulimit -n")
def few_open_files(bed: Bed) -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, before[1]))
    bed.stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, before)
    bed.cluster(processes=1000)


@detects(
    "warning", "TCP needs several round trips to fill the link to cluster bob", "tcp_slow_start_after_idle=0"
)
def slow_start_after_idle(bed: Bed) -> None:
    bed.long_link(tcp_slow_start_after_idle="1")


@detects(
    "warning", "tcp_wmem limits the link to cluster bob to about 2.5 Gbit/s of its 10", "4096 16384 8388608'"
)
def small_tcp_buffers(bed: Bed) -> None:
    bed.long_link(tcp_wmem="4096 16384 837000")


@detects("error", "/proc/runs/run cannot be a run directory: /proc cannot be written", "set `out`")
def run_directory_not_writable(bed: Bed) -> None:
    bed.recipe["out"] = "/proc/runs"


@detects("error", "TORCHINDUCTOR_CACHE_DIR=/proc/kernels cannot be created", "unset the variable")
def compiler_cache_not_writable(bed: Bed) -> None:
    bed.patch.setenv("TORCHINDUCTOR_CACHE_DIR", "/proc/kernels")


@detects("error", "cannot be a run directory: .* cannot be written .its disk is full", "make room")
def full_disk(bed: Bed) -> None:
    def full(**_: Any) -> None:
        raise OSError(28, "No space left on device")

    bed.patch.setattr(files, "tempfile", SimpleNamespace(NamedTemporaryFile=full))


@detects(
    "error",
    "the disk of .* has .* free, but the retained checkpoints need",
    "keep_checkpoints",
)
def disk_too_small(bed: Bed) -> None:
    bed.recipe["model"]["config"].update(HUGE)
    bed.recipe["placement"] = {"policy": "even"}


@detects("error", "this host has .* of memory, and 2 ranks take .* for the model alone", "fewer ranks")
def host_memory_too_small(bed: Bed) -> None:
    disk_too_small(bed)


@detects("error", "run/ada: another run is writing there .process", "wait for that run")
def running_already(bed: Bed) -> None:
    bed.stack.callback(RunLock(bed.home / "run" / "ada").release)


@detects(
    "error",
    "run/ada: its newest checkpoint belongs to a different model: hidden_size is 64 in the checkpoint, 32 in this run",
    "`name`",
)
def checkpoint_of_another_run(bed: Bed) -> None:
    from moe_fragment.train.model_builder import configuration_of

    model = configuration_of(load(bed.recipe)).to_dict()
    path = checkpoint_path(bed.home / "run" / "ada", 3)
    path.mkdir(parents=True)
    write_manifest(path, {"cluster": "ada", "model": {**model, "hidden_size": 64}})


@detects("error", "data.domains.text.files: there is no file .*none.txt", "copy the text here")
def missing_text(bed: Bed) -> None:
    bed.recipe["data"]["domains"]["text"]["files"] = str(bed.home / "none.txt")


@detects("error", "data.domains.text.files: .*text.txt is empty", "copy the data again")
def empty_text(bed: Bed) -> None:
    (bed.home / "text.txt").write_text("")


@detects(
    "error",
    "data.domains.text.files: /proc/self/mem cannot be read",
    "make it readable for the training user",
)
def unreadable_text(bed: Bed) -> None:
    bed.recipe["data"]["domains"]["text"]["files"] = "/proc/self/mem"


@detects("error", "data.tokenizer: .*none' cannot be loaded", "copy the tokenizer")
def missing_tokenizer(bed: Bed) -> None:
    bed.recipe["data"]["tokenizer"] = str(bed.home / "none")


@detects("error", "data.tokenizer: has 259 tokens, but the model's vocabulary only 100", "one that fits")
def tokenizer_of_another_model(bed: Bed) -> None:
    bed.recipe["model"]["config"]["vocab_size"] = 100


@detects("error", "model.pretrained: .*none' cannot be loaded", "copy the whole checkpoint")
def missing_pretrained_model(bed: Bed) -> None:
    bed.recipe["model"] = {"pretrained": str(bed.home / "none")}
    bed.recipe["data"]["tokenizer"] = str(bed.home / "none")


@detects("warning", "no coordinator runs at 127.0.0.1:.* yet", "moe-fragment coordinator --clusters 2")
def no_coordinator(bed: Bed) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        bed.options["coordinator"] = f"127.0.0.1:{free.getsockname()[1]}"


@detects("error", "cannot be reached from this host: nothing answers", "open TCP port")
def coordinator_behind_a_firewall(bed: Bed) -> None:
    """A socket with a full backlog drops connection attempts, as a firewall does."""
    listener = bed.stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
    for _ in range(3):
        caller = bed.stack.enter_context(socket.socket())
        caller.setblocking(False)
        caller.connect_ex(listener.getsockname())
    bed.options["coordinator"] = f"127.0.0.1:{listener.getsockname()[1]}"


@detects("error", "the coordinator at .* has a different secret than this host", "copy the secret file")
def coordinator_with_another_secret(bed: Bed) -> None:
    bed.patch.setenv("MOE_FRAGMENT_SECRET", "theirs")
    server = Coordinator(2)
    bed.stack.callback(server.close)
    bed.patch.setenv("MOE_FRAGMENT_SECRET", "ours")
    bed.options["coordinator"] = server.address


@detects(
    "error",
    r"port \d+ of 127.0.0.1 is taken by .*process \d+.*, which is not a coordinator",
    "another --port",
)
def port_of_the_coordinator_taken(bed: Bed) -> None:
    """Occupy the coordinator's port with a web server."""
    page = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\nno\n"
    bed.options["coordinator"] = bed.serve(lambda caller: (caller.recv(1024), caller.sendall(page)))


@detects("error", "port .* is taken by .*, which is not a coordinator", "another --port")
def silence_at_the_coordinators_port(bed: Bed) -> None:
    bed.options["coordinator"] = bed.serve(
        lambda caller: caller.recv(1024) and time.sleep(scale_timeout(20.0))
    )


@detects("warning", r"this host's clock is 1 min 30 s behind|this host's clock is .* behind the coord", "NTP")
def clock_skew(bed: Bed) -> None:
    bed.patch.setattr(coordinator, "time", SimpleNamespace(time=lambda: time.time() + 90.0))
    server = Coordinator(2)
    bed.stack.callback(server.close)
    bed.options["coordinator"] = server.address


@detects(
    "error",
    "MOE_FRAGMENT_SECRET_FILE: cannot read a secret from .*: it is empty",
    "correct MOE_FRAGMENT_SECRET_FILE",
)
def empty_secret(bed: Bed) -> None:
    bed.on_hosts("127.0.0.1")
    (bed.home / "secret").touch()
    bed.patch.setenv("MOE_FRAGMENT_SECRET_FILE", str(bed.home / "secret"))


@detects(
    "warning", "address of cluster ada: 203.0.113.7 is not an address of this host", "advertised_address"
)
def address_of_another_host(bed: Bed) -> None:
    bed.on_hosts("127.0.0.1", address="203.0.113.7")


@detects("error", "address of cluster ada: .* is not a valid host name", "DNS")
def invalid_address(bed: Bed) -> None:
    bed.on_hosts("127.0.0.1", address="x" * 64)


@detects(
    "error",
    "inner_network of cluster ada: .* has no address in 203.0.113.0/24; its interfaces are .*lo",
    "correct it",
)
def host_outside_the_inner_network(bed: Bed) -> None:
    bed.program("ssh", "exit 0")
    bed.on_hosts("127.0.0.1", "127.0.0.2", inner_network="203.0.113.0/24")


@detects("error", "outer_network of cluster ada: .* has no interface wg7 with an IP address", "its subnet")
def no_such_outer_network(bed: Bed) -> None:
    bed.on_hosts("127.0.0.1", outer_network="wg7")


@detects("error", "GLOO_SOCKET_IFNAME: this host has no interface wg7", "name one of")
def no_such_interface(bed: Bed) -> None:
    bed.program("ssh", "exit 0")
    bed.on_hosts("127.0.0.1", "127.0.0.2")
    bed.patch.setenv("GLOO_SOCKET_IFNAME", "wg7")


@detects("error", "NCCL_SOCKET_IFNAME: this host has no interface ib7", "name one of")
def no_such_interface_for_nccl(bed: Bed) -> None:
    bed.gpus()
    bed.patch.setenv("NCCL_SOCKET_IFNAME", "=ib7")


@detects(
    "error", "ssh from this host to 127.0.0.2 fails: Host key verification failed", "ssh-keyscan 127.0.0.2"
)
def unknown_host_key(bed: Bed) -> None:
    bed.program("ssh", "case $* in *127.0.0.2*) echo 'Host key verification failed.' >&2; exit 255;; esac")
    bed.on_hosts("127.0.0.1", "127.0.0.2")


@detects(
    "error",
    "ssh is missing; it is needed to start ranks on the other hosts",
    "apt-get install openssh-client",
)
def no_ssh(bed: Bed) -> None:
    bed.patch.setenv("PATH", str(bed.home))
    bed.on_hosts("127.0.0.1", "127.0.0.2")


@detects(
    "unknown", "none of the topology's hosts is .*, so it is unknown which cluster runs here", "--cluster"
)
def a_host_of_no_cluster(bed: Bed) -> None:
    bed.patch.setattr(context, "is_this_machine", lambda _: False)
    bed.on_hosts("127.0.0.1")
    del bed.options["cluster"]


@pytest.mark.parametrize("problem", PROBLEMS)
def test_injected_problem_is_reported(bed: Bed, problem: str) -> None:
    inject, severity, message, fix = PROBLEMS[problem]
    inject(bed)
    result = bed.diagnose()
    named = [finding for finding in result.findings if re.search(message, finding.message)]
    assert named, result.findings
    assert named[0].severity == severity
    assert re.search(fix, named[0].fix), named[0]
    assert result.can_run == all(
        finding.severity != "error" and not finding.skipped for finding in result.findings
    )


def test_a_recipe_that_runs_has_no_problems(bed: Bed) -> None:
    result = bed.diagnose()
    assert result.findings == ()
    assert (result.can_run, result.clusters) == (True, ("ada", "bob"))
