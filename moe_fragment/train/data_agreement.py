"""Opens a cluster's data, checks it against the other clusters' copies, and derives the number of steps.

Clusters exchange a hash and a sequence count per dataset in `data.domains`, never its contents. The coordinator keeps
these values, so a cluster that joins later derives the same number of steps.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from transformers import PreTrainedTokenizerBase

from moe_fragment.data.domains import ExampleDomain, TextDomain
from moe_fragment.data.mixture import BOS_MARK, FEISTEL_MARK, ClusterData
from moe_fragment.data.rendering.deepseek import uses_deepseek_format
from moe_fragment.data.sampling.domain import check_local_text
from moe_fragment.data.tokenizer import recorded_revisions, run_tokenizer
from moe_fragment.fabric import Fabric
from moe_fragment.models.packing import batch_layout
from moe_fragment.prose import join_names
from moe_fragment.run_directory import (
    latest_manifest,
)
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig, DomainRecord
from moe_fragment.settings.epochs import (
    DataRecord,
    count_passes,
    file_bytes,
    sampling_rates,
    step_settings,
    steps_for_epochs,
)
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.dataset_summaries import summarize_datasets
from moe_fragment.train.model_builder import configuration_of
from moe_fragment.train.streams import recorded_commits


def recipe_tokenizer(recipe: Recipe) -> PreTrainedTokenizerBase:
    """Load the recipe's tokenizer, at the revision that its run began with."""
    return run_tokenizer(recipe.data, recorded_revisions(recipe, recipe.model))


def open_data(
    recipe: Recipe, cluster: str, *, tokenizer: PreTrainedTokenizerBase | None = None, add_bos: bool = True
) -> ClusterData:
    """Open the datasets that `cluster` reads. `tokenizer` is the result of `recipe_tokenizer`, if it is loaded.

    `add_bos` allows adding beginning-of-sequence (BOS) tokens. It is ignored when resuming a run that was started
    without BOS tokens, so that the tokenization stays the same.
    """
    layout = batch_layout(configuration_of(recipe), recipe.model.attention)
    names, saved = recipe.fleet().names, _saved_fingerprint(recipe, cluster)
    return ClusterData(
        recipe.data,
        names,
        names.index(cluster),
        tokenizer=tokenizer or recipe_tokenizer(recipe),
        readers=recipe.data_readers(),
        rates=sampling_rates(recipe) if recipe.train.epochs else None,
        rates_after_change=sampling_rates(recipe),
        add_bos=add_bos and (saved is None or saved.startswith(BOS_MARK)),
        layout=layout,
        revisions=recorded_commits(recipe, cluster),
    )


def agree_on_data(recipe: Recipe, data: ClusterData, fabric: Fabric) -> tuple[Recipe, ClusterData]:
    """Compare data with the other clusters and derive `train.steps`; collective over the fleet.

    Raises:
        ConfigError: two copies of a dataset differ, or `train.epochs` needs the size of an absent cluster's data.
    """
    earlier = DataRecord.read(recipe.run_directory / data.cluster).domains
    local = {
        "cluster": data.cluster,
        "add_bos": data.add_bos,
        "saved_fingerprint": _saved_fingerprint(recipe, data.cluster),
        "default_template": data.uses_default_template,
        "domains": {name: record.model_dump() for name, record in data.records.items()},
        "earlier": {name: record.model_dump() for name, record in earlier.items()},
    }
    reports = fabric.gather("data", local, kept=True)
    _compare_copies(recipe.data, [*reports, local])
    if data.add_bos and not all(report["add_bos"] for report in reports):
        data = open_data(recipe, data.cluster, add_bos=False)  # this cluster has lost its checkpoints
    saved = [report["saved_fingerprint"] for report in reports if report["saved_fingerprint"]]
    if not all(fingerprint.endswith(FEISTEL_MARK) for fingerprint in saved):
        data.shuffle_in_memory()  # a run keeps the order that it began with
    if any(report["default_template"] for report in reports):
        data.use_default_template()
    data.records |= {
        name: DomainRecord(**record)
        for source in ("earlier", "domains")
        for report in reports
        for name, record in report[source].items()
        if name in data.domains
    }
    for name, readers in data.readers.items():
        if name not in data.records and recipe.data.has_corpora:
            raise ConfigError(
                f"data.domains.{name}: its size is unknown, because no cluster that reads this corpus has joined "
                f"(missing: {join_names(readers)}); start all clusters together once"
            )
        if name not in data.records and recipe.train.epochs:
            raise ConfigError(
                f"train.epochs: the size of data.domains.{name} is unknown, because no cluster that reads "
                f"this dataset has joined (missing: {join_names(readers)}); start all clusters together "
                "once, or set train.steps"
            )
    if not recipe.train.epochs:
        return recipe, data
    return recipe.with_steps(steps_for_epochs(recipe, _sizes(data))), data


def _sizes(data: ClusterData) -> dict[str, int]:
    return {name: record.sequences for name, record in data.records.items()}


def record_data(recipe: Recipe, data: ClusterData) -> None:
    """Save the dataset hashes and the number of training steps in this cluster's run directory.

    The launcher reads this record. A restart also uses it if a cluster is absent and cannot describe its own data.
    Unless `train.epochs` is set or some data is local to a cluster, only the summaries for the model card are saved.
    """
    directory = recipe.run_directory / data.cluster
    record = DataRecord()
    if recipe.train.epochs or data.is_site_local:
        record = DataRecord(domains=data.records, steps=recipe.train.steps, settings=step_settings(recipe))
        if recipe.train.epochs:
            record.file_bytes = file_bytes(recipe, data.cluster)
    elif recipe.train.is_diagnostic:
        return
    record.datasets = summarize_datasets(data)
    record.write(directory)


def data_notes(recipe: Recipe, data: ClusterData) -> list[tuple[str, str]]:
    """Return messages about the datasets, to be logged at the start of a run.

    Each item is a pair `("data", message)`, where "data" is the event type in the run log.
    """
    notes = [
        f"dataset {name}: {domain.summary()}"
        for name, domain in data.opened.items()
        if isinstance(domain, ExampleDomain)
    ]
    for name, stream in data.streams.items():
        commit = f" of commit {stream.files.commit}" if stream.files.commit else ""
        notes.append(f"dataset {name}: streamed from {len(stream.files.urls):,} file(s){commit}")
    for name in (*data.opened, *data.streams):
        notes += [f"dataset {name}: {line}" for line in _findings(data, name)]
    for name, corpus in data.corpora.items():
        notes += [f"dataset {name}: {line}" for line in (corpus.summary(), *corpus.notes())]
    if data.uses_default_template:
        notes.append(
            "the tokenizer has no chat template, so a plain one is used and exported; see data.chat_template"
        )
    elif uses_deepseek_format(data.tokenizer) and any(
        isinstance(domain, ExampleDomain) and domain.is_templated for domain in data.opened.values()
    ):
        notes.append(
            "the tokenizer has no chat template, so DeepSeek's format is used; see data.chat_template"
        )
    if recipe.train.epochs:
        counts = count_passes(recipe, _sizes(data), recipe.train.steps)
        passes = ", ".join(f"{name} {count:.2f}" for name, count in counts.items())
        steps = f"{'about ' if recipe.data.has_corpora else ''}{recipe.train.steps:,} steps"
        notes.append(f"train.epochs: {recipe.train.epochs:g} takes {steps} (passes: {passes})")
    return [("data", note) for note in notes]


def _findings(data: ClusterData, name: str) -> list[str]:
    """Describe the content of the dataset `name` that is not trained on as written."""
    domain = data.streams.get(name) or data.opened[name]
    if domain.report.counts or not isinstance(domain, TextDomain):
        return domain.report.lines()
    try:
        return check_local_text(data.config, name, data.cluster).lines()
    except ConfigError as error:  # The text is already tokenized, so the run does not depend on the files.
        return [f"its columns could not be checked ({error})"]


def _compare_copies(config: DataConfig, reports: Sequence[Mapping[str, Any]]) -> None:
    first: dict[str, tuple[str, str]] = {}
    for report in reports:
        for name, record in report["domains"].items():
            cluster, fingerprint = first.setdefault(name, (report["cluster"], record["fingerprint"]))
            if fingerprint == record["fingerprint"]:
                continue
            if cluster == report["cluster"]:
                raise ConfigError(
                    f"data.domains.{name}: this dataset changed on cluster {cluster} since the fleet started; "
                    "restore the files, or restart all clusters"
                )
            raise ConfigError(
                f"data.domains.{name}: differs between clusters {cluster} and {report['cluster']}; "
                f"{_advice_on_copies(config, name)}"
            )


def _advice_on_copies(config: DataConfig, name: str) -> str:
    if config.domains[name].source == "builtin":
        return "the built-in corpus depends on Python's version, so install the same one on both"
    if name in config.streamed:
        return "stream the same `revision` and `data_files` on both"
    return (
        "copy the same files to both, or list them as separate datasets in data.domains and assign those in "
        "data.mixture"
    )


def _saved_fingerprint(recipe: Recipe, cluster: str) -> str | None:
    """Return the data fingerprint in the cluster's latest checkpoint, or None if there is no checkpoint."""
    replay = recipe.train.replay
    directory = recipe.run_directory.with_name(replay.run if replay else recipe.name) / cluster
    latest = latest_manifest(directory)
    return str(latest[1].get("data")) if latest else None
