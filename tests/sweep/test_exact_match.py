"""Batched scoring agrees with greedy generation and with the model's own loss, one example at a time."""

import pytest
import torch
from transformers import MixtralConfig, MixtralForCausalLM

from moe_fragment.data.batch import IGNORED, Batch
from moe_fragment.sweep import exact_match
from moe_fragment.sweep.exact_match import score_examples
from tests.sdpa import WITHOUT_CUDNN, default_backends, record_backends

VOCABULARY = 32


def tiny_model(sliding_window=None):
    torch.manual_seed(0)
    config = MixtralConfig(
        vocab_size=VOCABULARY,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        num_local_experts=4,
        initializer_range=0.5,
        sliding_window=sliding_window,
        eos_token_id=None,
    )
    return MixtralForCausalLM(config).eval()


def greedy_example(model, prompt, length, *, is_wrong=False):
    """Return an example whose answer the model has generated, and the model's summed loss on that answer."""
    ids = torch.tensor([prompt])
    ids = model.generate(
        ids, attention_mask=torch.ones_like(ids), max_new_tokens=length, do_sample=False
    ).clone()
    ids[0, -1] = (ids[0, -1] + is_wrong) % VOCABULARY
    labels = ids.clone()
    labels[0, : len(prompt)] = IGNORED
    return Batch(ids[:, :-1], labels[:, 1:]), model(ids, labels=labels).loss.item() * length


@pytest.mark.parametrize(
    ("system", "sliding_window"),
    [([], None), ([3, 4, 5, 6], None), ([3, 4, 5, 6], 3)],
    ids=["plain", "prefix", "window"],
)
def test_scores_match_generation(monkeypatch, system, sliding_window):
    monkeypatch.setattr(exact_match, "_BATCH_TOKENS", 24)
    model = tiny_model(sliding_window)
    lengths = [3, 1, 6, 2, 4]
    exact = [True, False, False, True, True]
    pairs = [
        greedy_example(model, system + [7 + index] * (1 + index), length, is_wrong=not exact[index])
        for index, length in enumerate(lengths)
    ]
    examples, losses = zip(*pairs, strict=True)
    scores = score_examples(model, examples)
    assert scores.exact == exact
    assert scores.losses == pytest.approx(losses, rel=1e-4)
    assert scores.loss == pytest.approx(sum(losses) / sum(lengths), rel=1e-4)
    assert scores.accuracy == 0.6


def test_shared_prompt_is_computed_once_and_shared_answer_tokens_are_scored():
    model = tiny_model()
    example, loss = greedy_example(model, [3, 4, 5, 6], 2)
    shapes = []
    model.register_forward_pre_hook(lambda _, arguments: shapes.append(tuple(arguments[0].shape)))
    assert score_examples(model, [example] * 5).losses == pytest.approx([loss] * 5, rel=1e-4)
    assert shapes == [(1, 3), (5, 2)]


def test_quiet_loading_shows_no_progress_bar(tmp_path, capsys):
    tiny_model().save_pretrained(tmp_path)
    capsys.readouterr()
    exact_match.load_for_scoring(tmp_path, quiet=True)
    assert capsys.readouterr().err == ""


def test_scoring_avoids_cudnn_attention():
    model = tiny_model()
    example, _ = greedy_example(model, [3, 4], 2)
    with default_backends(), record_backends() as calls:
        score_examples(model, [example])
    assert set(calls) == {WITHOUT_CUDNN}
