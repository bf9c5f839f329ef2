"""Compares the product's decisions with the model. Each message begins with the name of the violated property."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from moe_fragment.catalog.restore import Plan, RestoreError, newest_state, plan_restore, restorable_states
from moe_fragment.catalog.states import Source, State, find_states
from moe_fragment.export.checkpoints import StoredRun
from moe_fragment.run_directory import CheckpointError
from moe_fragment.status.fleet import _describe_checkpoints
from tests.catalog.histories.model import Experts, Trunk, is_given_up, latest_saves
from tests.catalog.histories.world import View


def check_experts(view: View, trunk: Trunk, sources: Iterable[Source], needed: set[int]) -> Experts:
    """Check that `sources` give the latest experts of the history of `trunk`, and return their values."""
    world = view.world
    latest = latest_saves(view.intact, trunk)
    experts: Experts = dict.fromkeys(needed & world.recipe.trained)
    remaining = set(experts)
    for source in sources:
        saved = world.truth(source.piece)
        assert saved.trunk.owner == trunk.owner, "mixed: two runs"
        assert saved.trunk.base == trunk.base, "mixed: two base models"
        is_ahead = not saved.trunk.leads_to(trunk)
        if is_ahead:
            assert not saved.is_whole, "mixed: a checkpoint of a later step or another history"
            assert trunk.leads_to(saved.trunk), "mixed: two histories"
            world.counts["backup ahead of the trunk"] += 1
        for expert in [expert for expert in remaining if source.parts >> expert & 1]:
            expected = None if is_ahead else saved.trunk.step
            assert latest.get(expert) == expected, f"stale: expert {expert} has a better copy"
            experts[expert] = saved.experts[expert]
            remaining.remove(expert)
    assert remaining.isdisjoint(latest), f"stale: the stored experts {remaining} are not restored"
    return experts


def guaranteed_step(view: View) -> int:
    """Return the newest step that all its participants have stored, and that no rollback has given up."""
    rollbacks = view.world.rollbacks
    return max((trunk.step for trunk in view.complete if not is_given_up(trunk, rollbacks)), default=0)


def check_choice(view: View, plan: Plan) -> State | None:
    """Check a plan without a requested step. Return its state, or the one that its staleness limit rejects."""
    state = plan.state
    if plan.rollback:
        state = newest_state(find_states(view.catalog))
        assert is_too_stale(view, state), "lost: a rollback has no cause"
    step = state.step if state else 0
    guaranteed = guaranteed_step(view)
    assert step >= guaranteed, f"lost: step {step} is chosen, although {guaranteed} is complete"
    return state


def is_too_stale(view: View, state: State) -> bool:
    recipe = view.world.recipe
    saved = view.world.truth(state.trunk)
    limit = recipe.max_staleness
    if limit is None and recipe.masks and saved.absent:
        limit = saved.trunk.step // 10
    latest = latest_saves(view.intact, saved.trunk)
    ages = [saved.trunk.step - latest.get(expert, 0) for expert in recipe.trained]
    return limit is not None and max(ages, default=0) > limit


def check_agreement(view: View, plan: Plan) -> None:
    """Check that `status` and `export` name the step of a resume that sees the same storage."""
    resumed = plan.state.step if plan.state else 0
    status = _describe_checkpoints(view.catalog, 0.0)
    checkpoint = status["checkpoint"]
    reported = checkpoint["step"] if checkpoint else 0
    has_lost_experts = bool(checkpoint and status["problem"])
    if has_lost_experts:
        trunk = view.world.truth(_plan_as_reader(view).state.trunk).trunk
        stored = latest_saves(view.intact, trunk)
        assert view.world.recipe.trained - stored.keys(), "disagreement: stored experts are called lost"
        view.world.counts["lost experts"] += 1
    try:
        exported = StoredRun(Path("run"), view.catalog, advice="")._plan(None).state.step
    except CheckpointError:
        is_explained = not checkpoint or checkpoint["unconfirmed"] or has_lost_experts
        assert is_explained, "disagreement: export refuses a confirmed step"
        view.world.counts["refused export"] += 1
    else:
        assert not has_lost_experts, "disagreement: export accepts lost experts"
        assert exported == reported, f"disagreement: status names {reported}, and export {exported}"
    is_stale_cluster_away = plan.state and plan.state.stale.keys() - plan.assignments.keys()
    if reported != resumed and is_stale_cluster_away and (plan.rollback or _plan_as_reader(view).rollback):
        # A staleness limit applies to the clusters that return, and readers assume that all do.
        view.world.note("exempt: resume without the stale cluster")
        return
    assert resumed == reported, f"disagreement: status names {reported}, and a resume {resumed}"


@dataclass
class _Promise:
    trunk: Trunk
    is_complete: bool
    expert_steps: dict[int, int]


class Observer:
    """Follows the step that some locations can restore, and checks that it never falls."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._promise: _Promise | None = None
        self._destroyed: Trunk | None = None
        """The newest trunk that was restorable until a part of it was destroyed."""

    def observe(self, view: View, *, is_destroyed: bool, head: Trunk | None = None) -> None:
        """With the trunk `head` of the latest fleet, branches that it does not continue may lose their older parts."""
        world = view.world
        before = self._promise
        now = _find_promise(view.verified())
        self._promise = now
        world.counts["observation"] += 1
        if before is None:
            return
        loss = _describe_loss(before, now)
        if is_destroyed and (loss or not now.is_complete) and not self._is_fallback(before):
            self._destroyed = before.trunk
        if not loss:
            return
        if is_destroyed:
            world.note("fall after destruction")
        elif is_given_up(before.trunk, world.rollbacks):
            world.note("fall after a rollback")
        elif head is not None and not before.trunk.leads_to(head) and now and now.trunk is before.trunk:
            world.note("exempt: older experts on an abandoned branch")
        elif self._is_fallback(before) or _is_due_to_hidden_damage(view, before):
            # Retention has relied on a newer step, because no cluster knew that a part of it was destroyed.
            world.note("fall after unnoticed destruction")
        elif _gives_way(view.verified(), before, now):
            world.note("exempt: incomplete step gives way")
        else:
            raise AssertionError(f"lost: {self._name} {loss}")

    def _is_fallback(self, promise: _Promise) -> bool:
        if promise.trunk is self._destroyed:
            return not promise.is_complete
        return self._destroyed is not None and promise.trunk in self._destroyed.ancestors


def _plan_as_reader(view: View) -> Plan:
    try:
        return plan_restore(view.catalog)
    except RestoreError:
        return Plan(state=None)


def _find_promise(view: View) -> _Promise | None:
    state = check_choice(view, _plan_as_reader(view))
    if state is None:
        return None
    trunk = view.world.truth(state.trunk).trunk
    experts = check_experts(view, trunk, state.sources, view.world.recipe.trained)
    is_complete = trunk in view.complete
    if is_complete:
        _check_exact(view, trunk, experts)
    return _Promise(trunk, is_complete, latest_saves(view.intact, trunk))


def _describe_loss(before: _Promise, now: _Promise | None) -> str:
    step = now.trunk.step if now else 0
    if step < before.trunk.step:
        kind = "complete" if before.is_complete else "incomplete"
        return f"falls from the {kind} step {before.trunk.step} to {step}"
    if before.trunk.leads_to(now.trunk):
        for expert, saved_step in before.expert_steps.items():
            if now.expert_steps.get(expert, 0) < saved_step:
                return f"no longer has expert {expert} of step {saved_step}"
    return ""


def _gives_way(view: View, before: _Promise, now: _Promise | None) -> bool:
    """Return whether an incomplete step yields to a complete one, or at least can still be requested."""
    if before.is_complete or now is None or now.trunk.step >= before.trunk.step:
        return False
    restorable = [view.world.truth(state.trunk).trunk for state in restorable_states(view.catalog)]
    return now.is_complete or before.trunk in restorable


def _is_due_to_hidden_damage(view: View, before: _Promise) -> bool:
    """Return whether no complete step would be lost if the objects whose damage nobody has noticed were intact."""
    world = view.world
    state = newest_state(find_states(view.catalog))
    if state is None or not world.find_damage(state.pieces):
        return False
    trunk = world.truth(state.trunk).trunk
    expert_steps = latest_saves(map(world.truth, view.catalog.pieces), trunk)
    return not before.is_complete or not _describe_loss(before, _Promise(trunk, True, expert_steps))


def _check_exact(view: View, trunk: Trunk, experts: Experts) -> None:
    """A complete step continues bit for bit, unless a start has rebuilt it from what it could see."""
    stored = [saved for saved in view.intact if saved.trunk is trunk]
    if not any(saved.is_rebuilt for saved in stored):
        for expert in stored[0].layout.held_by(trunk.participants) & experts.keys():
            assert experts[expert] is trunk, f"stale: expert {expert} was not trained with its trunk"
