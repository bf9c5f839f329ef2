"""The simulated accelerator is compiled once, and its tests skip with the reason where it cannot be."""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.simulated_accelerator import native, require


def test_supports_the_pinned_torch() -> None:
    """Otherwise an upgrade would silently skip all tests on the device."""
    makefile = (Path(__file__).parents[2] / "Makefile").read_text()
    assert re.search(r"TORCH \?= torch==(\d+\.\d+)", makefile)[1] in native.TORCH_RELEASES


@pytest.mark.parametrize(
    ("release", "reason"), [("2.1", "not 2.1.0"), (native.TORCH_RELEASES[0], "no-compiler is missing")]
)
def test_skips_with_the_reason(monkeypatch: pytest.MonkeyPatch, release: str, reason: str) -> None:
    monkeypatch.setenv("CXX", "no-compiler")
    monkeypatch.setattr(native, "version", lambda _: f"{release}.0")
    with pytest.raises(pytest.skip.Exception, match=reason):
        require()


def test_compiles_once_per_source_and_torch(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    outputs = []

    def record(output: Path) -> None:
        outputs.append(output)
        output.touch()

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(native, "_compile", record)
    monkeypatch.setattr(native, "_SOURCES", shutil.copytree(native._SOURCES, tmp_path / "csrc"))
    with ThreadPoolExecutor(4) as pool:
        paths = set(pool.map(lambda _: native.build(), range(4)))
    assert len(paths) == len(outputs) == 1
    (tmp_path / "csrc" / "trace.h").write_text("// changed")
    paths.add(native.build())
    monkeypatch.setattr(native, "version", lambda _: "3.0.0")
    paths.add(native.build())
    assert len(paths) == len(outputs) == 3


def test_failed_compilation_is_an_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("CXX", "false")
    with pytest.raises(RuntimeError, match="does not compile"):
        native.build()
    assert not list(tmp_path.rglob("*.so"))
