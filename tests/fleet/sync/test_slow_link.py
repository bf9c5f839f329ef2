"""The mode that `init` chooses for a slow link matches a simulation with peft in one process."""

import pytest
import torch

from benchmarks.train.finetune import adapters_of, reference_model
from moe_fragment.data.mixture import ClusterData
from moe_fragment.optim.lr_schedule import learning_rate
from tests.fleet.finetuning import SLOW_LINK, finetune_recipe, save_base
from tests.train.runs import load, losses_of, state_of, train

pytestmark = pytest.mark.slow

BLOCK = 4096
ROUNDING = 1e-5


class SimulatedCluster:
    """A peft model with its own data, optimizer and error-feedback residuals."""

    def __init__(self, recipe, index):
        fleet = recipe.fleet()
        self.config = recipe.train
        self.data = ClusterData(recipe.data, fleet.names, index)
        self.batch = recipe.batches(fleet)[index]
        self.model = reference_model(recipe)
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), betas=self.config.betas, eps=self.config.eps, weight_decay=0.0
        )
        self.groups = factor_groups(self.model, adapters_of(recipe))
        self.residuals = dict.fromkeys(self.groups, 0.0)

    def step(self, step):
        tokens = self.data.sequences(step * self.batch, self.batch)
        loss = self.model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.config.clip_norm)
        self.optimizer.param_groups[0]["lr"] = learning_rate(self.config, step)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss.item()

    def read(self, group):
        return torch.cat([factor.flatten() for factor in self.groups[group]])

    def write(self, group, weights):
        factors = self.groups[group]
        for factor, values in zip(factors, weights.split([one.numel() for one in factors]), strict=True):
            factor.copy_(values.view(factor.shape))

    def compressed_update(self, group, start, fleet_state):
        """Return the decoded update. Where rounding decides a sign, the fleet's residual shows which one it sent."""
        keys = sorted(key for key in fleet_state if key.startswith(f"{self.data.cluster} error_feedback"))
        fleet_residual = torch.cat([fleet_state[key] for key in keys if ("#" in key) == (group == "experts")])
        update = start - self.read(group) + self.residuals[group]
        is_positive = torch.where(update.abs() < ROUNDING, fleet_residual < 0, update > 0)
        scales = torch.cat([block.abs().mean().expand_as(block) for block in update.split(BLOCK)])
        sent = torch.where(is_positive, scales, -scales)
        self.residuals[group] = update - sent
        return sent


def factor_groups(model, adapters, *, is_merged=False):
    """Return views of the trunk's and the experts' factors, in the order in which the fleet encodes them."""
    groups = {"trunk": {}, "experts": {}}
    for adapter in adapters.by_weight.values():
        module = model.base_model.model.get_submodule(adapter.peft_module)
        a = module.lora_A["default"].weight.detach()
        b = module.lora_B["default"].weight.detach()
        shape = adapters.shapes[adapter.a]
        if len(shape) == 2:
            groups["trunk"] |= {adapter.a: a, adapter.b: b}
            continue
        for expert in range(shape[0]):
            groups["experts"][f"{adapter.a}#{expert}"] = a.view(shape)[expert]
            groups["experts"][f"{adapter.b}#{expert}"] = b[:, expert :: shape[0]]
    if is_merged:
        groups = {"all": groups["trunk"] | groups["experts"]}
    return {group: [factors[name] for name in sorted(factors)] for group, factors in groups.items()}


def simulated_losses(home, fields):
    recipe = load(fields)
    clusters = [SimulatedCluster(recipe, index) for index in range(2)]
    global_weights = {group: clusters[0].read(group) for group in clusters[0].groups}
    losses = {}
    for step in range(recipe.train.steps):
        for cluster in clusters:
            losses[cluster.data.cluster, step + 1] = cluster.step(step)
        if (step + 1) % recipe.sync.every:
            continue
        state = state_of(home, fields, step + 1)
        for group, weights in global_weights.items():
            total = sum(
                cluster.batch * cluster.compressed_update(group, weights, state) for cluster in clusters
            )
            weights.sub_(total / recipe.train.global_batch_size)
            for cluster in clusters:
                cluster.write(group, weights)
    return losses


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero3-fp32"])
def test_losses_match_a_simulation_over_three_syncs(fleets, tmp_path, zero):
    recipe = finetune_recipe(
        tmp_path,
        save_base(tmp_path / "base"),
        steps=11,
        checkpoint_every=3,
        keep_checkpoints=4,
        zero=zero,
        sections=SLOW_LINK,
    )
    fleets(2, 1).run(train, recipe)
    assert losses_of(tmp_path, recipe) == pytest.approx(simulated_losses(tmp_path, recipe), abs=1e-5)
