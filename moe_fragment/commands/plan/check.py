"""`plan --check`: compares the planner's predictions with measured results."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.commands import print_json


def check_predictions(path: Path, *, as_json: bool) -> None:
    """Predict the cases in the file at `path`, and print how far each prediction is from its measurement."""
    from moe_fragment.planning import check_file
    from moe_fragment.planning.check.render import as_json as check_json
    from moe_fragment.planning.check.render import print_check

    outcomes = check_file(path)
    if as_json:
        print_json(check_json(outcomes))
    else:
        print_check(outcomes)
