"""Shared cache entries are written once and atomically."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.data.shared_cache import cache_folder, get_or_create


@pytest.mark.parametrize("named", [True, False])
def test_a_cache_that_cannot_be_written_is_named(monkeypatch: pytest.MonkeyPatch, named: bool) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", "/proc/none")
    with pytest.raises(
        ValueError, match=r"^data\.cache_dir: /proc/none.* cannot be written \(.*\); choose a writable"
    ):
        cache_folder("/proc/none" if named else None)


def test_a_user_without_a_home(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_home(path: Path) -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setattr(Path, "expanduser", no_home)
    with pytest.raises(
        ValueError, match=r"^data\.cache_dir: ~/\.cache/moe_fragment cannot be written \(Could not"
    ):
        cache_folder(None)


def test_failed_write_leaves_no_partial_file(tmp_path: Path) -> None:
    """A partial file would keep the disk full, or be mistaken for a complete entry."""

    def fail(partial: Path) -> None:
        partial.write_text("half")
        raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="No space left"):
        get_or_create(tmp_path / "a.npy", fail, Path.exists)
    assert [path.name for path in tmp_path.iterdir() if path.suffix != ".lock"] == []
    assert get_or_create(tmp_path / "a.npy", lambda partial: partial.touch(), Path.exists)
    assert get_or_create(tmp_path / "a.npy", fail, Path.exists)
