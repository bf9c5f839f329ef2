"""Device checks and device selection on hosts without NVIDIA GPUs."""

from types import SimpleNamespace

import pytest

from moe_fragment.doctor.checks import accelerators, all_checks
from moe_fragment.launch.hosts import visible_gpus
from moe_fragment.launch.processes import environment


@pytest.mark.parametrize("build", ["hip", "xpu"])
@pytest.mark.parametrize(
    ("gpus", "messages"),
    [
        (0, ["torch finds no GPU: no driver"]),
        (1, ["2 ranks here need a GPU each, and torch finds 1"]),
        (2, []),
    ],
)
def test_missing_gpus_are_found_without_nvidia_smi(build, gpus, messages, monkeypatch):
    monkeypatch.setattr(accelerators, "_torch_build", lambda: {build: "7.0"})
    context = SimpleNamespace(
        on_accelerators=["ada"], ranks=lambda _: 2, probe=lambda _: {"gpus": gpus, "why": "no driver"}
    )
    checks = [check for check in all_checks() if check.run.__name__ in ("driver", "number_of_gpus")]
    assert [finding.message for check in checks for finding in check.run(context)] == messages


@pytest.mark.parametrize("variable", ["HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"])
def test_the_selection_of_gpus_is_honored(variable, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv(variable, "4,5")
    assert visible_gpus() == ["4", "5"]
    selectors = [name for name, value in environment().items() if value == "4,5"]
    assert selectors == [variable.replace("HIP", "CUDA")]
