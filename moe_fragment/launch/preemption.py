"""How a cluster is told to leave its fleet: by a word in its run directory, which its first rank reads at every step.

Not by a signal, which the deepspeed launcher takes for an order to kill the ranks, and not through the coordinator,
which may be away. The file is there from the first step on: hosts that share a file system may take a minute to see a
new one, but see what is in it whenever they open it.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from moe_fragment.schema import ConfigError

NOW, AFTER_A_MERGE, STAY = 0, 1, 2
"""What a cluster is told. After a merge: it may go on until the trunks have come together, if that is soon."""
_WORDS = {"now": NOW, "after a merge": AFTER_A_MERGE}


class Notice:
    """Of the cluster with this run directory."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "notice"

    def begin(self) -> None:
        """Forget what an earlier life was told, and listen from now on.

        Raises:
            ConfigError: there can be no such file.
        """
        try:
            self._path.write_text("", encoding="utf-8")
        except OSError as error:
            raise ConfigError(
                f"{self._path}: cannot be written ({error.strerror}), and the cluster could not be told to leave"
            ) from None

    def give(self, what: int) -> None:
        """Tell the cluster `NOW` or `AFTER_A_MERGE`."""
        (word,) = (word for word, meaning in _WORDS.items() if meaning == what)
        self._path.write_text(word, encoding="utf-8")

    def read(self) -> int:
        """What the cluster has been told."""
        try:
            return _WORDS.get(self._path.read_text(encoding="utf-8"), STAY)
        except (OSError, UnicodeError):
            return STAY

    def end(self) -> None:
        """Leave no file behind."""
        with contextlib.suppress(OSError):
            self._path.unlink()
