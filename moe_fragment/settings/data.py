"""The `data` section of a recipe: which text, in which mixture, cut how."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from moe_fragment.schema import ConfigError, Count, FieldError, Section

BYTES = "bytes"
"""Name of the built-in byte tokenizer."""
BUILTIN = ("prose", "code")
"""Domains of the built-in corpus."""
Weight = Annotated[float, Field(ge=0, allow_inf_nan=False)]


class DomainConfig(Section):
    """One kind of text and where it comes from."""

    source: Literal["builtin", "hub", "files"] = "builtin"
    """`builtin`: the corpus every machine has (`prose` and `code`); `hub`: a data set with splits, from the hub
    or a local folder; `files`: local files. Default builtin, which needs no network."""
    weight: Weight = 1.0
    """Share of this domain, relative to the others, in clusters without a mixture of their own. Default 1:
    equal parts."""
    path: str | None = None
    """Hub name of a `hub` dataset, or a local folder: of files, or as `save_to_disk` writes it; required
    there."""
    name: str | None = None
    """Configuration of a `hub` dataset that has several. Default none."""
    split: str = "train"
    """Split of a `hub` dataset; slices such as `train[:1%]` too. Default train: most have it."""
    files: str | None = None
    """A local file, a folder (everything below it) or a glob. JSON, CSV, TSV, Parquet and Arrow have a row a
    document, any other text file is one; compressed ones too. Required with source `files`."""
    text_column: str = "text"
    """Column or key that holds the text, of `hub` datasets and tables. Default text, the usual."""

    @model_validator(mode="after")
    def _only_what_is_used(self) -> DomainConfig:
        used = {"hub": {"path", "name", "split", "text_column"}, "files": {"files", "text_column"}}
        allowed = {"source", "weight"} | used.get(self.source, set())
        for field in sorted(self.model_fields_set - allowed):
            raise FieldError(field, f"has no effect with source '{self.source}'")
        for source, field in (("hub", "path"), ("files", "files")):
            if self.source == source and not getattr(self, field):
                raise FieldError(field, f"required with source '{source}', but not given")
        return self


class DataConfig(Section):
    """The `data` section of a recipe."""

    keywords: ClassVar = {"tokenizer": (BYTES,)}

    domains: dict[str, DomainConfig] = Field(
        default_factory=lambda: {name: DomainConfig() for name in BUILTIN}, min_length=1
    )
    """Name to source. Default: `prose` and `code` of the built-in corpus, so that a recipe runs anywhere."""
    mixture: dict[str, dict[str, Weight]] = Field(default_factory=dict)
    """Cluster to domain to weight, for clusters that differ from the domains' own weights; a domain left out
    is not trained on there. Default: none differs."""
    tokenizer: str = BYTES
    """`bytes`, or a directory or hub name for `AutoTokenizer`. Default bytes: nothing to download."""
    sequence_length: Count = 256
    """Tokens a sample predicts (one more is read). Default 256: a CPU can train on it."""
    eval_fraction: Annotated[float, Field(gt=0, lt=1)] = 0.05
    """Part of each domain, from its end, that is never trained on. Default 0.05."""
    eval_sequences: Count = 64
    """Sequences of each domain in an evaluation at most, spread evenly over what is held out. Default 64:
    an evaluation stays cheap however large the corpus is."""
    seed: int = 0
    """Decides the order of the samples. Default 0."""
    cache_dir: str | None = None
    """Where text that was read and its tokens are kept; may be deleted between runs. Default `moe_fragment` in
    the user's cache directory."""

    @model_validator(mode="after")
    def _domains_fit(self) -> DataConfig:
        for name, domain in self.domains.items():
            if domain.source == "builtin" and name not in BUILTIN:
                known = " and ".join(f"'{known}'" for known in BUILTIN)
                raise FieldError(f"domains.{name}", f"the built-in corpus has {known} only; give its source")
        if not self.mixture and not any(domain.weight for domain in self.domains.values()):
            raise FieldError("domains", "every weight is zero")
        for cluster, weights in self.mixture.items():
            for name in weights:
                if name not in self.domains:
                    known = ", ".join(self.domains)
                    where = f"mixture.{cluster}.{name}"
                    raise FieldError(where, f"unknown domain, expected one of {known}")
            if not any(weights.values()):
                raise FieldError(f"mixture.{cluster}", "every weight is zero")
        return self

    def mixtures(self, clusters: Sequence[str]) -> dict[str, dict[str, float]]:
        """The weight of every domain in every cluster, in the order of the configuration.

        Raises:
            ConfigError: the mixture names an unknown cluster, a cluster is left with nothing to train on, or
                no cluster uses a domain.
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
            if not any(weights.values()):
                raise ConfigError(f"data.mixture.{cluster}: not given, and every domain's own weight is zero")
        for name in self.domains:
            if not any(weights[name] for weights in mixtures.values()):
                raise ConfigError(f"data.domains.{name}: no cluster gives it any weight, leave it out")
        return mixtures
