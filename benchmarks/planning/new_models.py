"""Checks that `init` writes a recipe that fits for a new model, or says why none does, also with an override of `sync`.

Each case is a size, a number of sites with 8 H100s, a bandwidth and an override. A written recipe must fit in memory
and keep the override. A refusal is a fault if the recipe without the override would fit with it. Finished cases are
kept in --out, so an interrupted run continues. Nothing is trained.
"""

from __future__ import annotations

import itertools
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields, replace
from functools import cache
from pathlib import Path
from typing import Any

import pandas as pd

from benchmarks.fleet import answer, command_line, say
from benchmarks.records import Record
from moe_fragment.data.tokenizer_training import train_tokenizer
from moe_fragment.schema import ConfigError
from moe_fragment.settings.files import apply_overrides
from moe_fragment.starter.budget import parse_parameters
from moe_fragment.starter.hardware import find_hardware
from moe_fragment.starter.new_model import propose_new_model
from moe_fragment.starter.plan import default_fields
from moe_fragment.starter.proposal import Proposal, fleet_for, job_for
from moe_fragment.starter.request import Request
from moe_fragment.train.preflight.planned_recipe import written_fields
from moe_fragment.train.preflight.review import predict_recipe

SIZES = ("7B", "30B", "60B")
SITES = (2, 4, 8)
GBPS = (1, 10, 100)
NO_OVERRIDE = "-"
OVERRIDES = (
    "sync.strategy=allreduce",
    "sync.strategy=butterfly",
    "sync.strategy=local_sgd",
    "sync.strategy=overlapped_local_sgd",
    "sync.strategy=guarded_local_sgd",
    "sync.strategy=diloco",
    "sync.strategy=streaming_diloco",
    "sync.strategy=decoupled",
    "sync.strategy=parameter_server",
    "sync.preset=sparseloco",
    "sync.codec=int4",
    "sync.every=50",
    "sync.overlap_grad_reduce=true",
)
_VOCABULARY = 32_768
_FITS = "fits"
_REFUSED = "refused"
_FAULT = "FAULT"


@dataclass(frozen=True)
class Case:
    """The arguments of one `init`."""

    size: str
    sites: int
    gbps: int
    override: str


@dataclass(frozen=True)
class Checker:
    """Runs cases on the text `data`, and keeps their files in `out`."""

    data: Path
    out: Path

    def request(self, case: Case) -> Request:
        """Return the request of a case, with a tokenizer that all cases share."""
        clusters = [
            {"name": f"site{index}", "hosts": [{"host": f"site{index}", "slots": 8}], "accelerator": "h100"}
            for index in range(case.sites)
        ]
        links = [{"between": "all", "bandwidth": f"{case.gbps} Gbit/s", "rtt": "30 ms"}]
        with tempfile.TemporaryDirectory() as directory:
            topology = Path(directory) / "sites.yaml"
            topology.write_text(json.dumps({"clusters": clusters, "links": links}))
            hardware = find_hardware(topology, ())
        request = Request(
            name="new",
            model=None,
            data=str(self.data),
            is_placeholder_data=False,
            hardware=hardware,
            bucket=None,
            overrides=(),
            size=parse_parameters(case.size),
        )
        tokenizer = self.out / "tokenizer"
        if not tokenizer.exists():
            train_tokenizer(request.build(default_fields(request)).data, _VOCABULARY).save_pretrained(
                tokenizer
            )
        overrides = [f"data.tokenizer={tokenizer}", "train.steps=50000"]
        if case.override != NO_OVERRIDE:
            overrides.append(case.override)
        return replace(request, overrides=overrides)

    def check(self, case: Case) -> dict[str, Any]:
        """Return the outcome of a case, with the plan or the reason."""
        proposal = _propose(self, case)
        if isinstance(proposal, ConfigError):
            is_fault = case.override != NO_OVERRIDE and self._fits_without_planning(case)
            return {"outcome": _FAULT if is_fault else _REFUSED, "detail": str(proposal)}
        row = proposal.row
        assert row is not None
        written = written_fields(proposal.recipe)
        overridden = written_fields(proposal.recipe)
        apply_overrides(overridden, Path("recipe.yaml"), [case.override] * (case.override != NO_OVERRIDE))
        is_fault = bool(row.too_full) or written != overridden
        return {
            "outcome": _FAULT if is_fault else _FITS,
            "detail": f"{row.name}, {row.placement}, {row.job.optimizer}",
            "step_s": row.prediction.step_s,
        }

    def _fits_without_planning(self, case: Case) -> bool:
        """Return whether the recipe without the override would fit with the `sync` section of the override."""
        proposal = _propose(self, replace(case, override=NO_OVERRIDE))
        if isinstance(proposal, ConfigError) or proposal.sample is None:
            return False
        written = written_fields(proposal.recipe)
        for sync in (written.get("sync", {}), {}):
            try:
                recipe = self.request(case).build(written | {"sync": sync})
                job = job_for(recipe, proposal.sample)
                if not predict_recipe(recipe, job, fleet_for(recipe, job)[0]).too_full:
                    return True
            except ValueError:
                continue
        return False


@cache
def _propose(checker: Checker, case: Case) -> Proposal | ConfigError:
    try:
        return propose_new_model(checker.request(case), checker.out / "unused", lambda _: None)
    except ConfigError as error:
        return error


def render(rows: pd.DataFrame) -> Iterator[str]:
    """Yield the plans without an override, the outcomes by override, and the faults."""
    plain = rows[rows["override"] == NO_OVERRIDE].drop(columns="override")
    yield plain.to_string(index=False, max_colwidth=120)
    yield pd.crosstab(rows["override"], rows["outcome"]).to_string()
    if len(faults := rows[rows["outcome"] == _FAULT]):
        yield faults.to_string(index=False)


def main() -> None:
    parser = command_line("new_models", __doc__)
    parser.add_argument("--data", type=Path, required=True, help="a folder of plain text")
    parser.add_argument("--sizes", nargs="+", default=SIZES)
    parser.add_argument("--sites", nargs="+", type=int, default=SITES)
    parser.add_argument("--gbps", nargs="+", type=int, default=GBPS)
    parser.add_argument("--overrides", nargs="+", default=(NO_OVERRIDE, *OVERRIDES))
    parser.add_argument(
        "--out", type=Path, default=Path("runs/new-models"), help="where the results are kept"
    )
    options = parser.parse_args()
    checker = Checker(options.data.resolve(), options.out.resolve())
    keys = [field.name for field in fields(Case)]
    record = Record(path=checker.out / "cases.csv", keys=keys, lock=checker.out / "cases.lock")
    for case in itertools.starmap(
        Case, itertools.product(options.sizes, options.sites, options.gbps, options.overrides)
    ):
        if not record.contains(asdict(case)):
            result = checker.check(case)
            record.add([asdict(case) | result])
            say(f"{case}: {result['outcome']}: {result['detail']}")
    rows = record.read()
    answer("new_models", {"rows": rows.to_dict("records")}, "\n\n".join(render(rows)), as_json=options.json)
    sys.exit(int((rows["outcome"] == _FAULT).any()))


if __name__ == "__main__":
    main()
