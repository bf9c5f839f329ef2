"""The part of a checkpoint that says which samples its weights were trained on.

A run keeps the partitions of its first start, so that other rank counts or clusters change only who reads a sample.
The data is divided again only if the new clusters cannot continue those partitions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from pydantic import TypeAdapter

from moe_fragment.data.async_plan import AsyncPlan
from moe_fragment.data.ledger import DataLedger, LocalSteps, PendingStep
from moe_fragment.data.sample_pool import SamplePool, SharedOrder, count_samples
from moe_fragment.data.site_local import SITE_LOCAL, SiteLocalData
from moe_fragment.data.sources import DividedSource, MixedSource, RestorableSource
from moe_fragment.schema import ConfigError


@dataclass
class BatchSkip:
    """A request of `train.skip_batches`, which takes effect before step `first`."""

    first: int
    last: int
    samples: int | None = None
    """The number of samples that were skipped. None until the run has reached them."""


@dataclass
class DataState:
    """The ledger, and what its indices refer to. Under synchronous strategies, only `local` differs by cluster."""

    partitions: list[str]
    """The clusters among which the data was last divided."""
    split: dict[str, Any]
    """See `DividedSource.split`."""
    fingerprint: str
    """The data's fingerprint with `split`."""
    divisions: list[dict[str, Any]] = field(default_factory=list)
    """The argument of `DividedSource.continue_after`."""
    order: SharedOrder | None = None
    """Set if and only if the ledger has a pool."""
    ledger: DataLedger = field(default_factory=DataLedger)
    local: LocalSteps | None = None
    """None if the cluster's weights were restored from a peer, so that they contain none of its pending steps."""
    planned: dict[str, int] = field(default_factory=dict)
    """The number of samples that each cluster would have read so far in a run without failures."""
    planned_steps: int = 0
    """The length of a run without failures. 0 in checkpoints of releases that did not record it."""
    batch_size: int = 0
    """The global batch size that `planned_steps` assumes."""
    last_step: int = 0
    """The step at which the run ends, unless the clusters change again."""
    full_steps: int = 0
    """See `Progress.full_steps`. It decreases if samples return to the pool."""
    most_full_steps: int = 0
    """The highest value of `full_steps` so far."""
    missed: dict[str, int] = field(default_factory=dict)
    """Each cluster's number of site-local samples in a mixture that the run has passed over."""
    async_plan: AsyncPlan | None = None
    skips: list[BatchSkip] = field(default_factory=list)

    @staticmethod
    def from_json(fields: Mapping[str, Any]) -> DataState:
        """Parse the result of `to_json`. `lane_state.load_data_state` also parses the state of a run on corpora."""
        return _FORMAT.validate_python(fields)

    def to_json(self) -> dict[str, Any]:
        """Return the state as JSON values. They share their lists with this object, so that the call is cheap."""
        ledger = self.ledger
        parts = {
            name: part and vars(part)
            for name, part in (("pool", ledger.pool), ("site_local", ledger.site_local))
        }
        return vars(self) | {
            "order": self.order and vars(self.order),
            "ledger": vars(ledger) | parts,
            "local": self.local and vars(self.local),
            "async_plan": self.async_plan and vars(self.async_plan),
            "skips": [*map(asdict, self.skips)],
        }

    @staticmethod
    def from_positions(
        *,
        step: int,
        clusters: Sequence[str],
        read: Mapping[str, int],
        merged: Mapping[str, int],
        split: Mapping[str, Any],
        fingerprint: str,
        divisions: Sequence[dict[str, Any]],
    ) -> DataState:
        """Convert the data positions of a checkpoint from a release without a ledger."""
        ledger = DataLedger(read=dict(read))
        for name, position in read.items():
            if (start := merged.get(name, 0)) < position:
                ledger.pending[name] = [PendingStep(step, [[start, position]])]
        return DataState(
            partitions=[*clusters],
            split=dict(split),
            fingerprint=fingerprint,
            divisions=[*divisions],
            ledger=ledger,
            local=LocalSteps(last_applied=step),
            planned=dict(read),
        )

    def check_source(self, source: Any) -> None:
        """Raise `ConfigError` if `source` cannot continue from this state at all."""
        if hasattr(source, "read_lanes"):
            raise ConfigError(
                "data.domains: this run began without `source: corpus`, which cannot continue its position; undo the "
                "change, or choose another name for a new run"
            )

    def has_other_data(self, source: Any) -> bool:
        """Return whether `source` holds other data than the source with which this state was saved."""
        if isinstance(source, RestorableSource) and self.split:
            return source.fingerprint_with(self.split) != self.fingerprint
        return getattr(source, "fingerprint", "") != self.fingerprint

    def attach(self, source: Any, shares: Mapping[str, int], step: int, *, finishes_data: bool) -> None:
        """Make `source` continue the recorded order.

        Args:
            source: a `BatchSource`, or None.
            shares: the configured batch share of every cluster.
            step: the number of completed steps.
            finishes_data: see `plan`. Otherwise, each cluster reads a mixture with site-local data at its own pace.
        """
        self.check_source(source)
        is_restorable = isinstance(source, RestorableSource)
        is_shared = is_restorable and source.is_shared
        may_mix = isinstance(source, MixedSource) and (finishes_data or self.ledger.site_local is not None)
        configured = source.split if isinstance(source, DividedSource) else {}
        self.split = self.split or configured
        if is_restorable and source.accepts_split(self.split) and (is_shared or self.partitions == [*shares]):
            patterns = source.site_local_patterns(self.split) if may_mix else {}
            saved_patterns = self.ledger.site_local.patterns if self.ledger.site_local else {}
            if patterns != saved_patterns or not (is_shared or patterns):
                self._stop_sharing()
            if (is_shared or patterns) and self.order is None:
                self._share(self._saved_widths(source, shares), patterns)
            self.fingerprint = source.fingerprint_with(self.split)
            source.use_split(self.split)
        else:
            self._stop_sharing()
            if self.partitions != [*shares]:
                self._divide_again([*shares], step)
            self.split = configured
            self.fingerprint = getattr(source, "fingerprint", "")
            patterns = source.site_local_patterns(configured) if may_mix else {}
            if is_shared or patterns:
                self._share(dict(shares), patterns)
        if self.divisions and isinstance(source, DividedSource):
            source.continue_after(self.divisions)

    def plan(self, steps: int, batch_size: int, *, finishes_data: bool) -> None:
        """Set the run's length. With `finishes_data`, it lasts until the samples of `steps` full batches are merged."""
        ledger = self.ledger
        saved_end = ledger.end
        ledger.end = None
        if finishes_data and self.order is not None:
            ledger.end = steps * batch_size - sum(self.order.origins.values())
            # Another batch size rounds the same epochs up differently, which must not reopen a finished run.
            margin = max(batch_size, self.batch_size) if batch_size != self.batch_size else 0
            if saved_end is not None and abs(ledger.end - saved_end) < margin:
                ledger.end = saved_end
        if batch_size != self.batch_size:
            self.most_full_steps = 0
        self.planned_steps = steps
        self.batch_size = batch_size

    def add_planned(self, shares: Mapping[str, int]) -> None:
        """Add one batch to the samples that the run would have read without failures."""
        for name, share in shares.items():
            self.planned[name] = self.planned.get(name, 0) + share

    def request_skip(self, first: int, last: int, step: int) -> None:
        """Record that the batches of these steps are to be skipped, unless that is known. `step` steps are complete.

        Raises:
            ConfigError: the run has already trained on the first of them.
        """
        if any((skip.first, skip.last) == (first, last) for skip in self.skips):
            return
        if first <= step:
            raise ConfigError(
                f"train.skip_batches: the run is at step {step:,}, so it has already trained on batch {first:,}; "
                f"roll back with `moe-fragment rollback RECIPE --skip {first}-{last}`"
            )
        done = [skip for skip in self.skips if skip.samples is not None]
        self.skips = [*done, BatchSkip(first, last)]

    def apply_skips(self, step: int, shares: Mapping[str, int]) -> bool:
        """Skip the batches that are due after `step` completed steps, and return whether there were any."""
        due = [skip for skip in self.skips if skip.samples is None and skip.first == step + 1]
        for skip in due:
            skip.samples = 0
            for _ in range(skip.first, skip.last + 1):
                if not (samples := self.ledger.skip_batch(shares)):
                    break
                skip.samples += samples
                self.add_planned(shares)
        return bool(due)

    def update(self, step: int, *, can_end: bool = True) -> None:
        """Recompute `last_step` and `full_steps` after `step` completed steps.

        Unless it `can_end`, a run whose remaining samples have left with a cluster takes one more step, for the final
        sync.
        """
        ledger = self.ledger
        if ledger.end is None:
            self.last_step = self.planned_steps
            self.full_steps = step
        else:
            if self.async_plan is not None:
                self.last_step = self.async_plan.last_step
            else:
                self.last_step = step + max(ledger.remaining_steps, not can_end and step < self.last_step)
            read = sum(ledger.read.values())
            # The schedule must also reach its end if an absent cluster's site-local samples are never read.
            total = self._count_reachable()
            self.full_steps = min(self.planned_steps * read // max(1, total), self.planned_steps)
        self.most_full_steps = max(self.most_full_steps, self.full_steps)

    def finish(self) -> None:
        """Close the record after the final sync, so that no later start can find samples left and reopen the run."""
        ledger = self.ledger
        ledger.pending = {}
        if ledger.site_local is not None and ledger.end is not None:
            self._pass_over(ledger.site_local, ledger.site_local.unread(ledger.end))

    def schedule_index(self, *, can_rewind: bool) -> int:
        """Return the index into the learning rate schedule for the next step.

        A scheduler that cannot rewind waits until as many samples have been read again as were returned.
        """
        if self.ledger.end is None:
            return self.full_steps
        return min(self.full_steps if can_rewind else self.most_full_steps, self.planned_steps - 1)

    def count_full_steps(self, step: int, batch_size: int) -> int:
        """Return the step at which a run without failures has read as many of its samples as this one at `step`."""
        if self.ledger.end is None or self.order is None:
            return step
        planned = self.ledger.end + sum(self.order.origins.values())
        samples = min(sum(self.ledger.read.values()), planned)
        if batch_size != self.batch_size:  # the last batch was filled up from the next epoch
            samples -= self.batch_size - 1
        return samples // batch_size

    def describe_untrained(self) -> tuple[int, str] | None:
        """Return the number of planned samples that the weights were not trained on, and the causes; or None."""
        ledger = self.ledger
        planned = sum(self.planned.values()) if ledger.end is None else self.planned_steps * self.batch_size
        causes = [(count, self._describe_site_local(name)) for name, count in self.missed.items()]
        if self.order is None:
            cause = "belong to the data of cluster {}, which no other cluster could take over"
            causes += [
                (count - ledger.read.get(name, 0), cause.format(name)) for name, count in self.planned.items()
            ]
        elif ledger.end is None:
            count = sum(self.planned.values()) - sum(ledger.read.values())
            count -= sum(self.missed.values()) if not self.divisions else 0
            causes += [(count, "did not fit into the fixed number of steps while clusters were absent")]
        return self._describe_causes([*causes, *self._skipped_causes()], planned)

    def _skipped_causes(self) -> list[tuple[int, str]]:
        requested = [
            (skip.samples or 0, f"were skipped on request, in batches {skip.first:,} to {skip.last:,}")
            for skip in self.skips
        ]
        others = sum(self.ledger.skipped.values()) - sum(count for count, _ in requested)
        return [(others, "were in steps with a spike, or a non-finite loss or gradient"), *requested]

    @staticmethod
    def _describe_causes(causes: Sequence[tuple[int, str]], planned: int) -> tuple[int, str] | None:
        causes = [(count, cause) for count, cause in causes if count > 0]
        if not causes:
            return None
        total = sum(count for count, _ in causes)
        details = "; ".join(f"{count:,} {cause}" for count, cause in causes)
        return total, f"{total:,} of the {planned:,} planned samples were not trained on: {details}."

    def _describe_site_local(self, cluster: str) -> str:
        site_local = self.ledger.site_local
        if site_local is None or self.divisions:
            return f"are site-local samples of cluster {cluster}"
        return f"are among the {site_local.read[cluster]:,} site-local samples of cluster {cluster}"

    def _saved_widths(self, source: RestorableSource, shares: Mapping[str, int]) -> dict[str, int]:
        if self.partitions == [*shares] and self.split == source.split:
            return dict(shares)
        widths = source.partition_widths(self.split) or [1] * len(self.partitions)
        return dict(zip(self.partitions, widths, strict=True))

    def _count_reachable(self) -> int:
        """Return the run's number of samples, without site-local ones that were passed over or cannot be read."""
        ledger = self.ledger
        planned = self.planned_steps * self.batch_size
        if ledger.site_local is None or ledger.pool is None or ledger.end is None:
            return planned
        shares = self.async_plan.shares if self.async_plan else ledger.shares
        unread = ledger.site_local.unread(ledger.end)
        reachable = sum(ledger.read.values()) + ledger.pool.count_below(
            ledger.site_local.count_shared(ledger.end)
        )
        reachable += sum(count for name, count in unread.items() if shares.get(name))
        return min(planned, reachable)

    def _pass_over(self, site_local: SiteLocalData, counts: Mapping[str, int]) -> None:
        site_local.pass_over(counts)
        self.missed = dict(Counter(self.missed) + Counter(counts))

    def _share(self, widths: dict[str, int], patterns: dict[str, str]) -> None:
        """Convert the clusters' positions in their own partitions to a pool. For `patterns`, see `SiteLocalData`."""
        ledger = self.ledger
        order = SharedOrder(widths, dict(self.divisions[-1]["positions"]) if self.divisions else {})
        self.order = order
        ledger.read = order.origins | ledger.read
        ledger.pool = order.pool_after(ledger.read)
        for name, steps in ledger.pending.items():
            ledger.pending[name] = [
                PendingStep(number, [part for span in intervals for part in order.intervals(name, *span)])
                for number, intervals, _ in steps
            ]
        if patterns:
            self._separate_site_local(order, ledger.pool, SiteLocalData(widths, patterns))

    def _separate_site_local(self, order: SharedOrder, pool: SamplePool, site_local: SiteLocalData) -> None:
        """Take the site-local samples out of a new pool and out of the pending intervals."""
        ledger = self.ledger
        ledger.site_local = site_local
        for name in order.widths:
            position = ledger.read.get(name, 0) - order.origins.get(name, 0)
            site_local.read[name] = site_local.count(name, position, SITE_LOCAL)
        ledger.pool = SamplePool(site_local.count_shared(pool.frontier))
        ledger.pool.put(site_local.to_shared(pool.returned))
        for steps in ledger.pending.values():
            for index, (number, intervals, _) in enumerate(steps):
                shared = site_local.to_shared(intervals)
                steps[index] = PendingStep(number, shared, count_samples(intervals) - count_samples(shared))

    def _stop_sharing(self) -> None:
        """Convert the pool to one position per partition. Samples after a gap in a partition are read again."""
        ledger = self.ledger
        if self.order is None or ledger.pool is None:
            return
        origins = self.order.origins
        if (site_local := ledger.site_local) is None:
            ledger.read = origins | self.order.first_unread(ledger.pool)
        else:
            positions = site_local.first_unread(ledger.pool)
            behind = {
                name: site_local.count(name, position, SITE_LOCAL) - site_local.read.get(name, 0)
                for name, position in positions.items()
            }
            self._pass_over(site_local, behind)
            ledger.read = origins | {name: origins.get(name, 0) + each for name, each in positions.items()}
        ledger.site_local = None
        ledger.pool = None
        ledger.end = None
        ledger.pending = {}
        self.order = None
        self.planned = dict(ledger.read)

    def _divide_again(self, clusters: list[str], step: int) -> None:
        """Record that the unread samples are divided among other clusters from now on."""
        ledger = self.ledger
        former = self.divisions[-1]["positions"] if self.divisions else {}
        positions = dict.fromkeys([*self.partitions, *clusters], 0) | former | ledger.read
        division = {
            "step": step,
            "before": self.partitions,
            "after": clusters,
            "positions": positions,
            "data_split": self.split,
        }
        self.divisions = [*self.divisions, division]
        self.partitions = clusters
        self.planned = dict(positions)
        ledger.read = dict(positions)
        ledger.pending = {}  # a lost cluster must not rewind into the previous division


_FORMAT = TypeAdapter(DataState)
