"""One attempt of a cluster that trains with local steps: it starts or joins, votes, saves and finishes.

This stands in for the training loop. Instead of weights, a cluster has the examples that it has trained on, and a vote
carries them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from moe_fragment.catalog import finish
from moe_fragment.catalog.assignment import Fleet
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.restore import Policy, next_identity, plan_restore
from moe_fragment.coordination.vote_history import VoteHistory
from moe_fragment.data.ledger import LocalSteps
from moe_fragment.run_directory import CheckpointError
from tests.simulation.audit import Audit, Example, Vote
from tests.simulation.control import Client, ControlPlane, Failure
from tests.simulation.examples import Assignment
from tests.simulation.network import CLOSED, Channel, Host
from tests.simulation.scheduler import HEARTBEAT_S, Machine, Task
from tests.simulation.storage import Bucket, Snapshot, Uploader

LOCAL_STEPS = 2
STEP_S = HEARTBEAT_S / 4
_LOAD_S = HEARTBEAT_S
"""Loading the model outlasts a lease. Only a new start at a TCP coordinator that has just restarted relies on this."""
_EXCHANGE_S = 2 * HEARTBEAT_S
_QUORUM_S = 4 * HEARTBEAT_S
_JOIN_S = 5 * HEARTBEAT_S


@dataclass(frozen=True)
class Recipe:
    """The settings that all clusters of a fleet must share."""

    shares: Mapping[str, int]
    examples: int
    steps: int
    starts_alone: bool
    resume_step: int | None = None
    settings: str = "0"


@dataclass
class Run:
    """What all attempts of a history have in common."""

    plane: ControlPlane
    bucket: Bucket
    audit: Audit
    attempts: dict[str, Attempt]
    on_vote: Callable[[Attempt], None]
    """Called when an attempt has sent a vote, which is the worst moment for a fault."""


class Row(NamedTuple):
    """What a cluster sends in a vote."""

    vote: Vote
    step: int
    checksum: int
    local: LocalSteps
    has_joiner: bool


class Attempt:
    """One launch of `cluster` on `machine`. It calls `on_exit` unless it is killed."""

    def __init__(
        self, run: Run, recipe: Recipe, cluster: str, machine: Machine, on_exit: Callable[[Attempt], None]
    ) -> None:
        self.cluster = cluster
        self.id = f"{cluster}-{len(run.attempts)}"
        self.host = Host(run.plane.scheduler, machine, uses_store=run.plane.uses_store)
        self.failure = ""
        self.is_cut_off = False
        """Whether the links to the other clusters are gone for good."""
        self.is_last_step = False
        self._run = run
        self._recipe = recipe
        self._client = Client(run.plane, self.host, cluster, self.id)
        self._history = VoteHistory()
        self._uploader: Uploader | None = None
        self._links: dict[str, Channel] = {}
        self._inbox: dict[tuple[int, int], dict[str, Row]] = {}
        self._closed_quorum = 0
        self._step = 0
        self._model = run.audit.initial_model
        self._examples: list[Example] = []
        self._is_synced = False
        run.attempts[self.id] = self
        self.host.spawn(self._main(on_exit))

    def _main(self, on_exit: Callable[[Attempt], None]) -> Task[None]:
        try:
            yield from self._start()
            yield from self._train()
        except Failure as error:
            self.failure = str(error)
        self._close_links()
        self.host.spawn(self._client.leave())
        if self._uploader is not None:
            self._save(is_alone=bool(self.failure))
            final_step = None if self.failure else self._step
            if (yield from self._uploader.close(final_step, _EXCHANGE_S)) and not self.failure:
                self._run.audit.finish(self._model)
            else:
                self.failure = self.failure or "the last upload has failed"
        yield 2.0
        self.host.exit(closes_connections=not self.host.uses_store)
        on_exit(self)

    def _start(self) -> Task[None]:
        client = self._client
        recipe = self._recipe
        yield from client.wait_for_registration(_JOIN_S)
        timeout_s = HEARTBEAT_S / 2 if recipe.starts_alone else _JOIN_S
        recipes = yield from client.all_gather(
            "facts", recipe, [*recipe.shares], timeout_s, least=int(recipe.starts_alone)
        )
        if any(other != recipe for other in recipes.values()):
            raise Failure("the recipes differ")
        yield _LOAD_S
        if client.session.is_late or self.cluster not in recipes:
            yield from self._join()
        else:
            yield from self._resume([name for name in recipe.shares if name in recipes])

    def _resume(self, present: list[str]) -> Task[None]:
        plan = None
        if self.cluster == present[0]:
            plan = yield from self.host.call_store(self._plan, is_write=False)
        plans = yield from self._client.all_gather("plan", plan, present, _JOIN_S)
        self._identity, self._seen, trunk, saved = plans[present[0]]
        self._restore(trunk)
        own = {name: saved[name] for name in present if name in saved}
        self._examples = [*own[self.cluster].local_examples] if self.cluster in own else []
        self._data.resume(self._step, present, {name: other.data_state for name, other in own.items()})
        self._is_synced = trunk is not None and not trunk.local_examples
        self._start_uploads()
        yield from self._rendezvous({})

    def _plan(self) -> tuple[Identity, list[str], Snapshot | None, dict[str, Snapshot]]:
        """Choose the state to resume from, and find the clusters that have their own weights of that state."""
        bucket = self._run.bucket
        catalog = bucket.catalog()
        policy = Policy(step=self._recipe.resume_step, settings=self._recipe.settings)
        try:
            plan = plan_restore(catalog, policy=policy)
        except CheckpointError:  # the step has been deleted, so the user removes the override
            plan = replace(plan_restore(catalog), rollback="the settings have changed")
        fleet = Fleet(clusters=tuple(self._recipe.shares), needs={}, layout="")
        identity = replace(next_identity(catalog, fleet, policy, plan, self.id), run="run")
        seen = finish.finished_starts(catalog)
        if plan.state is None:
            return identity, seen, None, {}
        trunk = bucket.snapshots[int(plan.state.trunk.path)]
        members = {name: bucket.snapshots[int(piece.path)] for name, piece in plan.state.members.items()}
        fitting = {
            name: other
            for name, other in members.items()
            if other.model is trunk.model and plan.state.members[name].identity == plan.state.trunk.identity
        }
        return identity, seen, trunk, fitting

    def _join(self) -> Task[None]:
        reports = yield from self._rendezvous({"joins": True})
        running = [name for name, report in reports.items() if "joins" not in report]
        if not running or not all("state" in reports[name] for name in running):
            raise Failure("the admission was interrupted")
        self._identity, self._seen, snapshot = reports[running[0]]["state"]
        self._restore(snapshot)
        self._data.join(self._step, reports, running)
        self._start_uploads()

    def _restore(self, snapshot: Snapshot | None) -> None:
        recipe = self._recipe
        saved = snapshot and snapshot.data_state
        self._data = Assignment(self.cluster, recipe.shares, recipe.examples, recipe.steps, saved)
        if snapshot is not None:
            self._step = snapshot.step
            self._model = snapshot.model

    def _start_uploads(self) -> None:
        self._uploader = Uploader(self._run.bucket, self.host, self.cluster, self._identity, self._seen)

    def _train(self) -> Task[None]:
        data = self._data
        while not (data.is_last(self._step) and self._is_synced):
            while not data.is_last(self._step):
                yield STEP_S
                self._step += 1
                self._examples += data.train(self._step)
                self._is_synced = False
                if self._step % LOCAL_STEPS == 0:
                    break
            yield from self._outer_step()
        yield from self.confirm_last_step()

    def confirm_last_step(self) -> Task[None]:
        """Vote once more, as `runtime/final_vote.py` does."""
        yield from self._vote()

    def _outer_step(self) -> Task[None]:
        data = self._data
        self.is_last_step = data.is_last(self._step)
        rows = yield from self._vote()
        self._model = self._run.audit.merge(self._identity.start.id, [row.vote for row in rows.values()])
        self._examples = []
        self._is_synced = True
        data.merge(self._step, {name: row.local for name, row in rows.items()}, is_final=self.is_last_step)
        if data.is_last(self._step):
            return
        if self._step % (2 * LOCAL_STEPS) == 0:
            self._save(is_alone=False)
        if any(row.has_joiner for row in rows.values()):
            state = (self._identity, self._seen, self._snapshot())
            reports = yield from self._rendezvous({"state": state}, welcomes=True)
            running = [name for name, report in reports.items() if "joins" not in report]
            if len(running) < len(reports):
                data.admit(reports, running)

    def _vote(self) -> Task[dict[str, Row]]:
        """Repeat a vote until it succeeds, and return its rows."""
        history = self._history
        while True:
            yield from self._client.wait_for_lease(_QUORUM_S)
            history.begin_vote()
            vote_id = history.vote_id
            rows, misses = yield from self._exchange_votes((vote_id[0], vote_id[1]))
            if rows is None:
                reports = yield from self._rendezvous({"undecided": True}, misses=misses)
                rows, _ = history.resolve(vote_id, [*reports.values()])
            else:
                history.record_result(rows)
            if rows is not None:
                if len({(row.step, row.checksum) for row in rows.values()}) > 1:
                    raise Failure("the clusters disagree on the step or on their samples")
                return rows

    def _exchange_votes(self, key: tuple[int, int]) -> Task[tuple[Any, list[str]]]:
        """Return all rows, or else None and the peers that have timed out."""
        client = self._client
        members = [*client.session.quorum.attempts]
        vote = Vote(self.id, self.host.scheduler.now_s, self._model, tuple(self._examples))
        row = Row(vote, self._step, self._data.checksum, replace(self._data.local), client.has_pending_joiner)
        rows = self._inbox.setdefault(key, {})
        rows[self.cluster] = row
        for link in self._links.values():
            link.send((key, self.cluster, row))
        self._run.on_vote(self)

        def is_over() -> bool:
            if len(rows) == len(members) or client.rejection or self._closed_quorum >= key[0]:
                return True
            return any(client.absent.get(name, 0) >= key[0] for name in members if name not in rows)

        is_in_time = yield is_over, _EXCHANGE_S
        if len(rows) == len(members):
            return {name: rows[name] for name in sorted(members)}, []
        return None, [] if is_in_time else [name for name in members if name not in rows]

    def _rendezvous(self, report: dict[str, Any], **options: Any) -> Task[dict[str, Any]]:
        self._close_links()
        timeout_s = _JOIN_S if "joins" in report else _QUORUM_S
        reports = yield from self._client.rendezvous(
            {**report, **self._history.report()}, timeout_s, **options
        )
        quorum = self._client.session.quorum
        self._history.begin_quorum(quorum.number)
        for name, attempt in quorum.attempts.items():
            if name != self.cluster:
                self._links[name] = self._run.attempts[attempt].accept(self, quorum.number)
        return reports

    def accept(self, peer: Attempt, quorum_id: int) -> Channel:
        """Return a link from `peer` to this attempt."""

        def receive(message: Any) -> None:
            if self.is_cut_off or peer.is_cut_off:
                return
            if message is CLOSED:
                self._closed_quorum = max(self._closed_quorum, quorum_id)
            else:
                key, sender, row = message
                self._inbox.setdefault(key, {})[sender] = row
            self.host.notify()

        return Channel(peer.host, self.host, receive)

    def _close_links(self) -> None:
        for link in self._links.values():
            link.send(CLOSED)
        self._links = {}

    def _snapshot(self) -> Snapshot:
        return Snapshot(self._step, self._model, tuple(self._examples), self._data.save())

    def _save(self, *, is_alone: bool) -> None:
        members = self._client.session.quorum.attempts
        if self._step and members:
            self._uploader.save(
                self._snapshot(),
                clusters=tuple(self._recipe.shares),
                absent=tuple(name for name in self._recipe.shares if name not in members),
                outer_step=str(len(self._model.examples)),
                is_synced=self._is_synced and self._data.is_last(self._step),
                is_saved_alone=is_alone,
            )
