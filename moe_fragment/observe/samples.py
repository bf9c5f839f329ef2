"""The file of the answers that a recipe generates at its evaluations: one JSON line per prompt and step.

Each cluster writes its own answers. Those to site-local prompts are in a subdirectory, because the launcher, `collect`
and remote storage copy the logs at the top of a cluster's directory. As in the metrics, a line with `resume_step` voids
the earlier lines of later steps.
"""

from __future__ import annotations

import json
import time
import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SAMPLES_FILE = "samples.jsonl"
SITE_LOCAL_SAMPLES_FILE = f"site_local/{SAMPLES_FILE}"
SAMPLES = "samples"
"""Event kind: the cluster has generated `tokens` tokens in `took_s` seconds. The event holds none of the text."""
NOT_SAMPLED = "not_sampled"
"""Event kind: the run goes on without samples, for the reason in the message."""
MAX_CHARACTERS = 2000
"""The longest text that is stored. A prompt keeps its end, and an answer its beginning."""
ELLIPSIS = "\N{HORIZONTAL ELLIPSIS}"
_MAX_LINE_BYTES = 1 << 17
"""More than three texts take if every character is escaped."""
_CUT_OFF = {"length": "token limit", "time": "time limit", "interrupt": "interrupted"}
_TEXT_FIELDS = ("dataset", "prompt", "expected", "answer", "finish_reason")
_JOINERS = "\N{ZERO WIDTH JOINER}\N{ZERO WIDTH NON-JOINER}"
"""Format characters that emoji and several scripts need."""


@dataclass(frozen=True, kw_only=True)
class Sample:
    """The model's answer to one held-out prompt after `step`."""

    step: int
    cluster: str
    site_local: bool
    dataset: str
    prompt: str
    expected: str
    answer: str
    finish_reason: str
    """`stop` if the model has ended the answer, and otherwise `length`, `time` or `interrupt`."""

    @property
    def cut_off(self) -> str:
        """Why the answer is incomplete, for display, or an empty string."""
        return _CUT_OFF.get(self.finish_reason, "")


def append_samples(directory: Path, samples: Iterable[Sample]) -> None:
    """Add samples to the files in a cluster's `directory`."""
    for sample in samples:
        row = {
            "step": sample.step,
            "time": time.time(),
            "dataset": sample.dataset,
            "prompt": keep_end(sample.prompt, MAX_CHARACTERS),
            "expected": keep_start(sample.expected, MAX_CHARACTERS),
            "answer": keep_start(sample.answer, MAX_CHARACTERS),
            "finish_reason": sample.finish_reason,
        }
        _append(directory / (SITE_LOCAL_SAMPLES_FILE if sample.site_local else SAMPLES_FILE), row)


def mark_resume(directory: Path, step: int, *, has_rejoined: bool) -> None:
    """Void a cluster's samples after `step`, and those of the other clusters unless they have kept training."""
    for name in (SAMPLES_FILE, SITE_LOCAL_SAMPLES_FILE):
        if (directory / name).exists():
            _append(directory / name, {"resume_step": step, "time": time.time(), "rejoined": has_rejoined})


def read_samples(directories: Iterable[Path], *, tail_bytes: int | None = None) -> list[Sample]:
    """Return the samples in the clusters' directories by step, without damaged lines and rolled-back steps.

    If several clusters have answered a prompt at a step, the answer in the first directory is returned. With
    `tail_bytes`, only the end of each file is read.
    """
    directories = [*directories]
    logs = [
        _SampleLog(directory, name, tail_bytes)
        for name in (SAMPLES_FILE, SITE_LOCAL_SAMPLES_FILE)
        for directory in directories
    ]
    samples: dict[tuple[int, str, str], Sample] = {}
    for log in logs:
        # A cluster that was absent when the fleet rolled back has no marker of its own.
        rollbacks = [marker for other in logs if other.cluster != log.cluster for marker in other.rollbacks]
        for key, (written_at, sample) in log.samples.items():
            if not any(written_at < at and sample.step > step for at, step in rollbacks):
                samples.setdefault(key, sample)
    return sorted(samples.values(), key=lambda sample: sample.step)


def compare_steps(samples: Sequence[Sample], steps: int) -> list[list[Sample]]:
    """Group samples by prompt. Each group has the first and the last answer, and up to `steps` (at least 2) in all.

    Prompts that the run has stopped using, because its data has changed, are left out.
    """
    groups: dict[tuple[str, str], list[Sample]] = {}
    latest_steps: dict[str, int] = {}
    for sample in samples:
        groups.setdefault((sample.dataset, sample.prompt), []).append(sample)
        latest_steps[_origin(sample)] = sample.step
    return [
        [group[index] for index in sorted({(len(group) - 1) * part // (steps - 1) for part in range(steps)})]
        for group in groups.values()
        if group[-1].step == latest_steps[_origin(group[-1])]
    ]


def _origin(sample: Sample) -> str:
    """Return the cluster that has chosen the prompt, or an empty string if all clusters choose it."""
    return sample.cluster if sample.site_local else ""


def visible(text: str) -> str:
    """Replace the characters that control a terminal or reorder text by their escapes. Newlines and tabs stay."""
    return "".join(
        character.encode("unicode_escape").decode()
        if _is_control(character) and character not in "\n\t"
        else character
        for character in text
    )


def keep_start(text: str, limit: int) -> str:
    """Shorten `text` to `limit` characters by replacing its end with an ellipsis."""
    return text if len(text) <= limit else text[: limit - 1] + ELLIPSIS


def keep_end(text: str, limit: int) -> str:
    """Shorten `text` to `limit` characters by replacing its beginning with an ellipsis."""
    return text if len(text) <= limit else ELLIPSIS + text[1 - limit :]


def _is_control(character: str) -> bool:
    return unicodedata.category(character) in ("Cc", "Cf", "Cs", "Zl", "Zp") and character not in _JOINERS


def _append(path: Path, row: Mapping[str, Any]) -> None:
    """Append a line of valid UTF-8 that is safe to print, after removing an incomplete last line."""
    text = json.dumps(row, ensure_ascii=False)
    text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    line = "".join(json.dumps(character)[1:-1] if _is_control(character) else character for character in text)
    path.parent.mkdir(exist_ok=True)
    with path.open("a+b") as file:
        start = file.seek(max(0, file.seek(0, 2) - _MAX_LINE_BYTES))
        tail = file.read()
        if not tail.endswith(b"\n"):
            file.truncate(start + tail.rfind(b"\n") + 1)
        file.write(line.encode() + b"\n")


class _SampleLog:
    """The valid samples in one file, each with its Unix time, and the time and step of each rollback of the fleet."""

    def __init__(self, directory: Path, name: str, tail_bytes: int | None) -> None:
        self.cluster = directory.name
        self.samples: dict[tuple[int, str, str], tuple[float, Sample]] = {}
        self.rollbacks: list[tuple[float, int]] = []
        for row in _read_rows(directory / name, tail_bytes):
            if isinstance(step := row.get("resume_step"), int):
                self.samples = {key: entry for key, entry in self.samples.items() if entry[1].step <= step}
                if not row.get("rejoined"):
                    self.rollbacks.append((row["time"], step))
            elif isinstance(row.get("step"), int) and all(
                isinstance(row.get(key), str) for key in _TEXT_FIELDS
            ):
                sample = Sample(
                    step=row["step"],
                    cluster=self.cluster,
                    site_local=name == SITE_LOCAL_SAMPLES_FILE,
                    **{key: keep_start(row[key], MAX_CHARACTERS) for key in _TEXT_FIELDS},
                )
                self.samples[sample.step, sample.dataset, sample.prompt] = (row["time"], sample)


def _read_rows(path: Path, tail_bytes: int | None) -> Iterator[dict[str, Any]]:
    try:
        with path.open("rb") as file:
            if tail_bytes is not None:
                file.seek(max(0, file.seek(0, 2) - tail_bytes))
            for line in file:
                try:
                    row = json.loads(line)
                except ValueError, RecursionError:
                    continue
                if isinstance(row, dict) and isinstance(row.get("time"), int | float):
                    yield row
    except OSError:
        return
