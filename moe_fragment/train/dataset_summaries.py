"""Summarizes a cluster's datasets for the model card, without their contents or local paths."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.data.domains import ExampleDomain
from moe_fragment.data.mixture import ClusterData
from moe_fragment.settings.data import FILE_FORMATS, HUB_PREFIX
from moe_fragment.settings.data_record import DatasetSummary


def summarize_datasets(data: ClusterData) -> dict[str, DatasetSummary]:
    """Describe each dataset that this cluster reads. The size of a stream is unknown."""
    summaries = {name: DatasetSummary(hub_id=_hub_id(data, name)) for name in data.streams}
    for name, corpus in data.corpora.items():
        summaries[name] = DatasetSummary(
            hub_id=_hub_id(data, name),
            sequences=corpus.record.sequences,
            evaluated=len(corpus.evaluation(data.config.eval_sequences)),
        )
    for name, domain in data.opened.items():
        summaries[name] = DatasetSummary(
            hub_id=_hub_id(data, name),
            examples=domain.statistics["examples"] if isinstance(domain, ExampleDomain) else None,
            sequences=domain.train,
            held_out=domain.held_out,
            evaluated=min(domain.held_out, data.config.eval_sequences),
        )
    return summaries


def _hub_id(data: ClusterData, name: str) -> str | None:
    """Return the dataset's name on the hub. Only its reader can tell such a name from a relative path."""
    location = data.config.paths(name, data.cluster).get("files", "")
    if location.startswith(HUB_PREFIX):
        return "/".join(location.removeprefix(HUB_PREFIX).split("/")[:2]).partition("@")[0]
    if data.config.domains[name].source != "hub":
        return None
    path = data.config.paths(name, data.cluster)["path"]
    return None if path in FILE_FORMATS or Path(path).expanduser().exists() else path
