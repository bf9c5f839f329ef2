"""Whether there can be such a model: its architecture, placement, tokenizer, weights, and the run's checkpoints."""

from __future__ import annotations

from collections.abc import Iterator

from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import MORE_TIME, Finding, error, skipped, unknown
from moe_fragment.doctor.registry import check

_CURES = {
    "data.domains": "correct the data, or that field of the recipe",
    "data.tokenizer": "copy the tokenizer to this path on every host, or name one that fits the model",
    "model.pretrained": "copy the whole checkpoint to this path on every host",
    "data.cache_dir": "set data.cache_dir to a folder that can be written",
}
"""What to do, by the field that is to blame."""


@check()
def model(subject: Subject) -> Iterator[Finding]:
    """Whether a rank would take it."""
    if subject.recipe is None:
        return
    told = subject.told("model")
    if told is None:
        crashed = (subject.told("trainer") or {}).get("refused")
        yield skipped(
            "the model, tokenizer, checkpoints and memory were not checked",
            "fix the error of the trainer check first" if crashed else MORE_TIME,
        )
        return
    if told.get("why"):
        yield unknown(
            f"memory and disk use cannot be estimated for this model: {told['why']}",
            "watch both during the first steps",
        )
    for refused in told["refused"]:
        cure = next(
            (cure for field, cure in _CURES.items() if field in refused), "correct that field of the recipe"
        )
        yield error(refused, cure)


@check()
def checkpoint(subject: Subject) -> Iterator[Finding]:
    """Whether the run directory has one that this recipe can go on from."""
    for other in (subject.told("model") or {}).get("others", ()) if subject.recipe else ():
        yield error(other, "choose another `name` to begin anew, or use the recipe that the run began with")
