"""The `data` section of a recipe: datasets, their mixture per cluster, and tokenization."""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BaseModel, BeforeValidator, Field, field_validator, model_validator

from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, Count, FieldError, Section

BYTES = "bytes"
"""Name of the built-in byte tokenizer."""
BUILTIN = ("prose", "code")
"""Names of the datasets (domains) in the built-in corpus."""
Weight = Annotated[float, Field(ge=0, allow_inf_nan=False)]
PATH_FIELDS = ("path", "files", "eval_files")
"""The fields of `DomainConfig` that hold paths, which may differ between clusters."""
HUB_OPTIONS = ("data_files", "revision", "streaming")
"""The fields of `DomainConfig` that clusters compare through the dataset's fingerprint instead of by value."""
FILE_FORMATS = ("json", "csv", "text", "parquet", "arrow")
"""The values of `DomainConfig.path` that name the format of `data_files` instead of a dataset."""
CORPUS = "corpus"
"""The `DomainConfig.source` of text that is read and tokenized during training."""
HUB_PREFIX = "hf://datasets/"
MAPPED = "mapped"
"""The row format of supervised examples whose format is detected after `columns` has been applied."""
PREFERENCE = "preference"
"""The row format of preference pairs, which are trained on with DPO."""
_STANDARD_COLUMNS = (
    *("user", "assistant", "system", "reasoning", "history", "messages", "tools", "documents"),
    *(
        "chat_template_kwargs",
        "prompt",
        "completion",
        "chosen",
        "rejected",
        "instruction",
        "input",
        "output",
        "label",
        "input_ids",
        "labels",
    ),
)


def _check_columns(value: Any) -> Any:
    for target, given in value.items() if isinstance(value, dict) else ():
        if target not in _STANDARD_COLUMNS:
            raise ValueError(
                f"unknown key {target!r}, expected one of {', '.join(_STANDARD_COLUMNS)}. The dataset's own columns "
                "are the values, as in {user: english, assistant: french}. For plain text, set `text_column`"
            )
        names = given if given and isinstance(given, list) else [given]
        if not all(name and isinstance(name, str) for name in names):
            raise ValueError(f"expected a column name or a list of names for {target!r}, got {given!r}")
    return value


Columns = Annotated[dict[str, str | list[str]] | None, BeforeValidator(_check_columns)]


def path_exists(pattern: str) -> bool:
    """Return whether a path or a glob matches anything on this host."""
    pattern = os.path.expanduser(pattern)
    return os.path.exists(pattern) or any(glob.iglob(pattern, recursive=True))


class DomainConfig(Section):
    """One dataset and where it comes from."""

    source: Literal["builtin", "hub", "files", "corpus"] = "builtin"
    """`corpus`: text or tokens for pre-training, of any size, read during training. `files`: local files, tokenized
    beforehand. `hub`: a dataset with splits, from the Hugging Face Hub or a local folder. `builtin`: the offline corpus
    (`prose` and `code`)."""
    weight: Weight = 1.0
    """Relative sampling weight of this dataset in clusters that have no entry in `data.mixture`. If no corpus has a
    weight, corpora are sampled in proportion to their tokens."""
    path: str | dict[str, str] | None = None
    """Required with source `hub`: the dataset's name, or a local folder of data files or from `save_to_disk`. A mapping
    gives each cluster its own path."""
    name: str | None = None
    """Configuration name of a `hub` dataset or a corpus whose dataset card has several."""
    split: str = "train"
    """Split of a `hub` dataset. Slices such as `train[:1%]` are supported."""
    data_files: str | list[str] | None = None
    """The files of a `hub` dataset that make up the split, as one or more globs. No others are downloaded. With a
    format such as `parquet` or `json` as `path`, these are local paths or URLs, such as `s3://bucket/*.parquet`."""
    revision: Annotated[str, Field(min_length=1)] | None = None
    """Branch, tag or commit of a dataset on the Hugging Face Hub. Default: the main branch."""
    streaming: bool = False
    """Download and tokenize a plain-text `hub` dataset during training, without storing it."""
    files: str | dict[str, str] | None = None
    """Required with source `files` or `corpus`: a file, folder or glob, or one per cluster as a mapping. A corpus may
    also be at a URL, such as `s3://bucket/prefix` or `hf://datasets/OWNER/NAME`. Files may be compressed, or hold
    tokens from `moe-fragment prepare --out` or Megatron."""
    eval_files: str | dict[str, str] | None = None
    """Held-out data, given like `files`. Default: a corpus's validation split, or else `data.eval_fraction`."""
    format: Literal[
        "auto",
        "text",
        "messages",
        "sharegpt",
        "alpaca",
        "prompt_completion",
        "question_answer",
        "input_ids",
        "preference",
    ] = "auto"
    """Row format. `auto` selects `text` if the rows have `text_column`, or infers the format from the columns.
    `preference` reads pairs of `chosen` and `rejected` answers, and makes the recipe train with DPO."""
    text_column: str = "text"
    """Column or key that holds the text in `hub` datasets and tabular files. A corpus also tries other usual names."""
    columns: Columns = None
    """Replaces `data.columns` for this dataset. `{}` maps nothing."""

    @field_validator(*PATH_FIELDS, mode="before")
    @classmethod
    def _check_path(cls, value: Any) -> Any:
        paths = value.values() if isinstance(value, dict) else [value]
        if value and not all(path and isinstance(path, str) for path in paths):
            raise ValueError(f"expected a path, a glob, or a mapping from cluster to path, got {value!r}")
        return value

    @field_validator("data_files", mode="before")
    @classmethod
    def _check_data_files(cls, value: Any) -> Any:
        patterns = value if value and isinstance(value, list) else [value]
        if value is not None and not all(pattern and isinstance(pattern, str) for pattern in patterns):
            raise ValueError(f"expected a glob or a list of globs, got {value!r}")
        return value

    @model_validator(mode="after")
    def _reject_unused_fields(self) -> DomainConfig:
        rows = {"text_column", "format", "columns", "eval_files"}
        used = {
            "hub": {"path", "name", "split", *HUB_OPTIONS, *rows},
            "files": {"files", *rows},
            CORPUS: {"files", "eval_files", "text_column", "name", "revision"},
        }
        allowed = {"source", "weight"} | used.get(self.source, set())
        for field in sorted(self.model_fields_set - allowed):
            sources = " or ".join(f"'{source}'" for source, fields in used.items() if field in fields)
            default = "" if "source" in self.model_fields_set else " (the default)"
            raise FieldError(
                field,
                f"has no effect with source '{self.source}'{default}; set `source` to {sources}, or remove `{field}`",
            )
        for source, field in (("hub", "path"), ("files", "files"), (CORPUS, "files")):
            if self.source == source and not getattr(self, field):
                raise FieldError(field, f"required with source '{source}', but not given")
        if "text_column" in self.model_fields_set and self.format not in ("auto", "text"):
            raise FieldError("text_column", f"has no effect with format '{self.format}'")
        if self.columns and not self.may_hold_examples:
            raise FieldError("columns", "has no effect on plain text; name its column with `text_column`")
        return self

    @model_validator(mode="after")
    def _check_streaming(self) -> DomainConfig:
        if self.streaming and self.format not in ("auto", "text"):
            raise FieldError(
                "streaming",
                f"only plain text can be streamed, not format '{self.format}'; remove `streaming`",
            )
        if self.streaming and (self.split == "all" or set(self.split) & set("[+")):
            raise FieldError(
                "split",
                f"streaming needs one whole split, got {self.split!r}; select files with `data_files` instead",
            )
        return self

    @property
    def row_format(self) -> str:
        """The format of the dataset's examples: `text` if `text_column` is set, otherwise the `format` field."""
        if "text_column" in self.model_fields_set:
            return "text"
        return MAPPED if self.columns and self.format == "auto" else self.format

    @property
    def may_hold_examples(self) -> bool:
        """Whether the settings allow supervised examples, as opposed to only plain text."""
        return self.source not in ("builtin", CORPUS) and not self.streaming and self.row_format != "text"

    @property
    def column_map(self) -> dict[str, list[str]]:
        """`columns`, with a list for every value."""
        return {
            key: [given] if isinstance(given, str) else given for key, given in (self.columns or {}).items()
        }

    @property
    def mapped_columns(self) -> list[str]:
        """The dataset's columns that `columns` names."""
        return [name for names in self.column_map.values() for name in names]


class DataConfig(Section):
    """The `data` section of a recipe: datasets, their sampling weights per cluster, and tokenization."""

    keywords: ClassVar = {"tokenizer": (BYTES,)}

    domains: dict[str, DomainConfig] = Field(
        default_factory=lambda: {name: DomainConfig() for name in BUILTIN}, min_length=1
    )
    """The datasets (domains) by name. The default is the built-in corpus, which needs no download."""
    mixture: dict[str, dict[str, Weight]] = Field(default_factory=dict)
    """Sampling weights per cluster, as `{cluster: {domain: weight}}`. A cluster needs only the datasets it lists."""
    columns: Columns = None
    """The columns that hold each part of an example, such as `{user: english, assistant: french}`. A list of columns is
    joined with blank lines. Applies to every dataset that is not set to plain text and has no `columns` of its own."""
    tokenizer: str = BYTES
    """`bytes`, or a directory or hub name for `AutoTokenizer`. Default: `model.pretrained`, otherwise bytes."""
    trust_remote_code: bool = False
    """Allow tokenizers to run the Python code in their directory or hub repository, as Kimi's requires."""
    chat_template: str | None = None
    """A Jinja file, or the directory or hub name of a tokenizer whose chat template is used. Default: the tokenizer's
    own template, or a plain one if it has none."""
    packing: bool = False
    """Fill each sequence with several examples that do not attend to each other; in plain text, stop attention at
    document boundaries. Default off: one example per sequence."""
    sequence_length: Count = 256
    """Number of predicted tokens per sequence (one more is read). Longer examples are truncated."""
    initial_sequence_length: Count | None = None
    """The `sequence_length` with which the run began. With it, corpora continue from their positions after that length
    has changed. `cooldown` sets it."""
    eval_fraction: Annotated[float, Field(gt=0, lt=1)] = 0.05
    """Fraction of each domain that is held out for evaluation, unless it has `eval_files` or a validation split. A
    corpus holds out documents by a hash of their content, and other domains their end."""
    eval_sequences: Count = 64
    """Maximum number of evaluation sequences per domain, spaced evenly over the held-out data."""
    seed: int = 0
    """Seed for shuffling the samples."""
    data_dir: str | None = None
    """Where relative paths of data and of the chat template are looked up after the current directory. Default: the
    recipe's directory."""
    cache_dir: str | None = None
    """Cache of text and tokens; safe to delete between runs. Default: `moe_fragment` in the user's cache directory."""

    @model_validator(mode="after")
    def _check_domains(self) -> DataConfig:
        for name, domain in self.domains.items():
            if domain.source == "builtin" and name not in BUILTIN:
                known = join_names(f"'{known}'" for known in BUILTIN)
                raise FieldError(
                    f"domains.{name}",
                    f"the built-in corpus has the datasets {known} only; for other data, set `source` to hub or files",
                )
        if self.has_corpora and (
            others := [name for name, each in self.domains.items() if each.source != CORPUS]
        ):
            raise FieldError(
                f"domains.{others[0]}.source",
                "expected 'corpus', because a corpus is mixed only with other corpora",
            )
        if self.columns and all(self.domain(name) is domain for name, domain in self.domains.items()):
            raise FieldError(
                "columns", "has no effect, because every dataset is plain text or has its own `columns`"
            )
        if "eval_fraction" in self.model_fields_set and len(self.streamed) == len(self.domains):
            raise FieldError(
                "eval_fraction",
                "has no effect on streamed datasets, whose size is unknown; set data.eval_sequences",
            )
        if not self.mixture and not any(domain.weight for domain in self.domains.values()):
            raise FieldError("domains", "every weight is zero; give at least one dataset a positive weight")
        for cluster, weights in self.mixture.items():
            for name in weights:
                if name not in self.domains:
                    known = ", ".join(self.domains)
                    where = f"mixture.{cluster}.{name}"
                    raise FieldError(where, f"unknown dataset, expected one of {known}")
            if weights and not any(weights.values()):
                raise FieldError(
                    f"mixture.{cluster}", "every weight is zero; give at least one dataset a positive weight"
                )
        return self

    @model_validator(mode="after")
    def _check_pairs(self) -> DataConfig:
        if not self.has_pairs:
            return self
        for name, domain in self.domains.items():
            if domain.format != PREFERENCE:
                raise FieldError(
                    f"domains.{name}.format",
                    f"expected 'preference', got '{domain.format}': DPO cannot mix pairs with other data",
                )
        if self.packing:
            raise FieldError("packing", "preference pairs cannot be packed; remove this field")
        return self

    @property
    def lane_sequence_length(self) -> int:
        """The sequence length for which corpora are cut into lanes. It never changes during a run."""
        return self.initial_sequence_length or self.sequence_length

    @property
    def has_corpora(self) -> bool:
        """Whether the datasets are corpora."""
        return any(domain.source == CORPUS for domain in self.domains.values())

    @property
    def mixes_by_size(self) -> bool:
        """Whether the datasets are corpora that are sampled in proportion to their tokens."""
        is_weighted = self.mixture or any(
            "weight" in domain.model_fields_set for domain in self.domains.values()
        )
        return self.has_corpora and (len(self.domains) == 1 or not is_weighted)

    @property
    def has_pairs(self) -> bool:
        """Whether the samples are preference pairs, which are trained on with DPO."""
        return any(domain.format == PREFERENCE for domain in self.domains.values())

    @property
    def sequences_per_sample(self) -> int:
        """The number of sequences that count as one sample of the batch size."""
        return 2 if self.has_pairs else 1

    @property
    def streamed(self) -> list[str]:
        """The names of the datasets that are streamed."""
        return [name for name, domain in self.domains.items() if domain.streaming]

    def domain(self, name: str) -> DomainConfig:
        """Return the settings of the dataset `name`, including `data.columns` if that applies to it."""
        domain = self.domains[name]
        if self.columns and domain.columns is None and domain.may_hold_examples:
            return domain.model_copy(update={"columns": self.columns})
        return domain

    def mixtures(self, clusters: Sequence[str]) -> dict[str, dict[str, float]]:
        """Return the sampling weights as `{cluster: {dataset: weight}}`, in configuration order.

        Raises:
            ConfigError: `data.mixture` names an unknown cluster, a cluster is left with nothing to train on, or
                no cluster uses one of the datasets.
        """
        for name in self.mixture:
            if name not in clusters:
                raise ConfigError(
                    f"data.mixture.{name}: unknown cluster, expected one of {', '.join(clusters)}"
                )
        default = {name: domain.weight for name, domain in self.domains.items()}
        mixtures = {
            cluster: {name: self.mixture.get(cluster, default).get(name, 0.0) for name in self.domains}
            for cluster in clusters
        }
        for cluster, weights in mixtures.items():
            if cluster not in self.mixture and not any(weights.values()):
                raise ConfigError(
                    f"data.mixture.{cluster}: required, because all datasets in data.domains have a sampling weight "
                    "of 0; give this cluster at least one dataset with a positive weight"
                )
        for name in self.domains:
            if not any(weights[name] for weights in mixtures.values()):
                raise ConfigError(
                    f"data.domains.{name}: its sampling weight is 0 on all clusters; remove this dataset or "
                    "raise its weight"
                )
        return mixtures

    def users(self, clusters: Sequence[str]) -> dict[str, list[str]]:
        """Map each dataset (domain) to the clusters that train on it."""
        mixtures = self.mixtures(clusters)
        return {name: [cluster for cluster in clusters if mixtures[cluster][name]] for name in self.domains}

    def readers(self, clusters: Sequence[str], *, everywhere: bool = False) -> dict[str, list[str]]:
        """Map each dataset name to the clusters that load the dataset.

        A cluster loads the datasets that it trains on, plus any built-in datasets in the configuration. With
        `everywhere=True`, every cluster loads every dataset.

        Raises:
            ConfigError: `data.mixture` is invalid for `clusters`, or a dataset's per-cluster paths do not name exactly
                the clusters that load the dataset.
        """
        readers = self.users(clusters)
        for name, domain in self.domains.items():
            if everywhere or domain.source == "builtin":
                readers[name] = list(clusters)
            for field in PATH_FIELDS:
                if isinstance(paths := getattr(domain, field), dict) and paths.keys() != set(readers[name]):
                    rule = "all clusters of a cross-cluster pipeline" if everywhere else "see data.mixture"
                    raise ConfigError(
                        f"data.domains.{name}.{field}: expected paths for clusters {', '.join(readers[name])}, got "
                        f"paths for {', '.join(paths) or 'none'}. List exactly the clusters that read this dataset "
                        f"({rule})"
                    )
        return readers

    def paths(self, domain: str, cluster: str) -> dict[str, str]:
        """Return the resolved paths from which `cluster` reads the dataset named `domain`.

        Keys are the dataset's path fields, such as `files` and `eval_files`. The training data comes first.
        """
        given = {field: getattr(self.domains[domain], field) for field in PATH_FIELDS}
        return {
            field: self._resolve_dataset(path[cluster] if isinstance(path, dict) else path, field)
            for field, path in given.items()
            if path
        }

    def data_files(self, domain: str, cluster: str) -> list[str] | None:
        """Return the `data_files` of the dataset named `domain`, with local paths resolved for `cluster`."""
        if (given := self.domains[domain].data_files) is None:
            return None
        patterns = [given] if isinstance(given, str) else given
        # Otherwise the patterns are relative to the dataset's repository or directory.
        return (
            [*map(self.resolve, patterns)]
            if self.paths(domain, cluster)["path"] in FILE_FORMATS
            else patterns
        )

    def _resolve_dataset(self, path: str, field: str) -> str:
        if "://" in path:
            return path
        resolved = self.resolve(path, is_name=field == "path")
        if field == "path" or path_exists(resolved):
            return resolved
        megatron = self.resolve(f"{path}.bin")  # Megatron names a dataset by the prefix of its files.
        return megatron if path_exists(megatron) else resolved

    def resolve(self, path: str, *, is_name: bool = False) -> str:
        """Return `path` if it exists, otherwise `data_dir/path` if that exists, otherwise `path`.

        Pass `is_name=True` if `path` may be a Hugging Face Hub name. `data_dir` is then searched only for a path that
        starts with a dot.
        """
        if self.data_dir is None or (is_name and not path.startswith(".")) or path_exists(path):
            return path
        candidates = (str(Path(folder, path)) for folder in (self.data_dir, glob.escape(self.data_dir)))
        return next(filter(path_exists, candidates), path)


class CorpusRecord(BaseModel):
    """What every cluster must know about a corpus, even if it cannot read it."""

    settings: dict[str, str]
    """Hashes of what determines its sequences, by a description for error messages."""
    lengths: list[int]
    """The number of sequences in each lane."""
    is_exact: bool
    """Whether `lengths` were counted, and not estimated."""
    held_out_bytes_per_token: float


class DomainRecord(BaseModel):
    """The fingerprint and sequence count of a dataset, which clusters share with each other."""

    fingerprint: str
    sequences: int
    """0 for a streamed dataset, whose size is unknown. An estimate for a large corpus."""
    corpus: CorpusRecord | None = None
