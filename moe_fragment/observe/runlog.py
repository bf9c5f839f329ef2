"""`RunLog`: the public reader of a run's log."""

from __future__ import annotations

from typing import Any

from moe_fragment.observe.merged_log import MergedLog
from moe_fragment.observe.summary import summarise


class RunLog(MergedLog):
    """Reader for the metrics and events of a finished or ongoing run.

    The constructor reads only the schemas; other data is loaded on first use and cached. `refresh` picks up appended
    data and new clusters.

    Args:
        path: a run directory, a cluster directory, or several such directories of the same run.

    Raises:
        RunLogError: if there is no log, a schema is corrupt or unknown, or the directories belong to different fleets.
    """

    def summary(self) -> dict[str, Any]:
        """Return the summary that `moe-fragment report` prints; `observe.summary.summarise` documents the keys."""
        return summarise(self)
