"""The whole fleet skips the steps in which one cluster reads corrupted text, also across a resume."""

from unittest import mock

import pytest
import torch

from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import STEP_SKIPPED
from moe_fragment.train import corpus_batches
from tests.fleet.train.test_corpora import corpus_recipe
from tests.train.runs import run_on, state_of

pytestmark = pytest.mark.slow
CORRUPTED = range(170, 190)


def train_on_noise(rank, recipe):
    read = corpus_batches.training_sequences

    def corrupt(rows, step, data):
        sequences = read(rows, step, data)
        if step not in CORRUPTED or data.cluster != "ada":
            return sequences
        return torch.randint_like(sequences, 256, generator=torch.Generator().manual_seed(step))

    with mock.patch.object(corpus_batches, "training_sequences", corrupt), run_on(rank, recipe) as run:
        run.train()


@pytest.mark.parametrize("sections", [{}, {"cross_cluster_pipeline": {}}], ids=["dispatch", "pipeline"])
def test_corrupted_batches_change_no_weight(fleets, tmp_path, sections):
    recipe = corpus_recipe(tmp_path, 3000, sizes=(1, 1), sections=sections, skip_spikes=True, steps=195)
    recipe["train"] |= {"checkpoint_every": 10, "keep_checkpoints": 9}
    fleets(1, 1).run(train_on_noise, recipe | {"train": recipe["train"] | {"steps": 180}})
    fleets(1, 1).run(train_on_noise, recipe)
    log = RunLog(tmp_path / "run")
    for _, events in log.events.query("kind == @STEP_SKIPPED").groupby("cluster", observed=True):
        assert [*events["step"]] == [step + 1 for step in CORRUPTED]
        assert events["message"].str.contains("against a recent median").all()
    assert (log.events["kind"] == STEP_SKIPPED).sum() == 2 * len(CORRUPTED)
    before, after = (state_of(tmp_path, recipe, step) for step in (CORRUPTED.start, CORRUPTED.stop))
    changed = [key for key, value in before.items() if not torch.equal(after[key], value)]
    assert changed == ["ada consumed", "bob consumed"]
    assert log.summary()["untrained_samples"] == len(CORRUPTED) * recipe["train"]["global_batch_size"]
