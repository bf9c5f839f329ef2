"""The chunked cross-entropy gives the loss and gradients of whole logits."""

from __future__ import annotations

import copy
import inspect
from dataclasses import replace
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from transformers import CONFIG_MAPPING, AutoModelForCausalLM

from benchmarks.experts.families import families, small
from benchmarks.train.kernels import LOSSES, loss_inputs, peak_tensor_bytes
from moe_fragment.models.loss import IGNORED, Batch, chunked, micro_batch_losses
from moe_fragment.models.moe_layers import placeable_layers
from moe_fragment.schema import ConfigError
from moe_fragment.train.model_builder import build_meta_model
from tests.compiling import compiling
from tests.fleet.models import build

VOCABULARY = 300
"""Five chunks, of which the last is shorter."""


def batch_of(vocabulary=VOCABULARY):
    batch = Batch.of(torch.randint(0, vocabulary, (2, 13), generator=torch.Generator().manual_seed(0)), 0)
    return replace(batch, labels=batch.labels.masked_fill(torch.arange(12) < 3, IGNORED))


def run(model, batch, limit):
    """Return the width of the head's output, and the loss and gradients by name."""
    widths = []
    model.zero_grad()
    with (
        mock.patch.object(chunked, "MAX_WHOLE_LOGITS", limit),
        model.lm_head.register_forward_hook(lambda _module, _inputs, logits: widths.append(logits.shape[-1])),
    ):
        loss = micro_batch_losses(model, batch).total
    if loss.requires_grad:
        loss.backward()
    (width,) = widths
    gradients = {name: weight.grad for name, weight in model.named_parameters() if weight.grad is not None}
    return width, {"loss": loss.detach(), **gradients}


def assert_parity(model, batch, *, chunks=True, tolerance=1e-5):
    (_, expected), (width, actual) = run(model, batch, 2**23), run(model, batch, 0)
    assert (width == 1) == chunks, type(model)
    assert actual.keys() == expected.keys()
    for name, value in expected.items():
        assert (actual[name] - value).norm() <= tolerance * value.norm(), (type(model), name)


@pytest.mark.parametrize("lengths", [None, (12, 12)], ids=["all positions", "positions with a loss"])
@pytest.mark.parametrize("head", ["plain", "tied", "frozen", "biased"])
@pytest.mark.parametrize("kind", ["qwen3", "fragment"])
def test_matches_whole_logits(kind, head, lengths):
    model = build(kind, vocab_size=VOCABULARY, tie_word_embeddings=head == "tied")
    if head == "biased":
        model.lm_head.bias = torch.nn.Parameter(torch.randn(VOCABULARY))
    model.lm_head.requires_grad_(head != "frozen")
    batch = replace(batch_of(), lengths=lengths)
    assert_parity(model, batch)
    with torch.no_grad():
        assert_parity(model.eval(), batch)
    assert model(batch.input_ids).logits.shape[-1] == VOCABULARY


@pytest.mark.parametrize(("limit", "passes"), [(2**28, 1), (0, 2)])
def test_a_compiled_run_keeps_logits_up_to_a_limit(limit, passes, monkeypatch):
    monkeypatch.setattr(chunked, "MAX_KEPT_LOGITS", limit)
    model = build("fragment", vocab_size=VOCABULARY)
    with compiling() as compiler, mock.patch.object(chunked, "_linear", wraps=chunked._linear) as linear:
        compiler.is_warming_up = False
        assert_parity(model, batch_of())
    assert linear.call_count == 5 * passes


def with_transforms(family):
    """Return a small configuration with every transform of the logits that the family has."""
    known = inspect.signature(CONFIG_MAPPING[family]).parameters
    options = {
        "logits_scaling": 2.0,
        "logit_scale": 0.5,
        "final_logit_softcapping": 1.0,
        "unpadded_vocab_size": 40,
    }
    return small(family, **{name: value for name, value in options.items() if name in known})


def assert_family_parity(config):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config, dtype=torch.float32, attn_implementation="eager")
    model.eval().requires_grad_(False).lm_head.weight.normal_(std=0.2).requires_grad_()
    assert_parity(model, batch_of(40))


@pytest.mark.parametrize("family", ["granitemoe", "cohere2_moe", "gemma4_text", "inkling_text"])
def test_scaled_capped_and_truncated_logits(family):
    config = with_transforms(family)
    assert chunked.LogitTransform.of(config) != chunked.LogitTransform()
    assert_family_parity(config)


@pytest.mark.slow
def test_every_supported_family():
    supported = 0
    for config in map(with_transforms, families()):
        try:
            placeable_layers(build_meta_model(config, "eager"))
        except ValueError:
            continue
        assert_family_parity(config)
        supported += 1
    assert supported > 50


def test_autocast():
    with torch.autocast("cpu", torch.bfloat16):
        assert_parity(build("qwen3", vocab_size=VOCABULARY), batch_of(), tolerance=3e-2)


def test_a_copy_of_the_model_trains_its_own_head():
    model = build("qwen3", vocab_size=VOCABULARY)
    _, expected = run(model, batch_of(), 0)
    torch.testing.assert_close(run(copy.deepcopy(model), batch_of(), 0)[1], expected)


@pytest.mark.parametrize("target", ["q_proj", "lm_head"])
def test_only_a_head_with_an_adapter_keeps_whole_logits(target):
    import peft

    config = peft.LoraConfig(target_modules=[target], init_lora_weights=False)
    model = peft.get_peft_model(build("qwen3", vocab_size=VOCABULARY), config)
    assert_parity(model, batch_of(), chunks=target != "lm_head")


def test_unknown_change_of_the_logits_is_refused():
    model = build("qwen3", vocab_size=VOCABULARY)
    model.lm_head.register_forward_hook(lambda _module, _inputs, logits: 2 * logits)
    with pytest.raises(ConfigError, match="logits change after the LM head"):
        run(model, batch_of(), 0)


def test_the_logits_are_checked_periodically_and_after_a_new_hook(monkeypatch):
    monkeypatch.setattr(chunked, "MAX_WHOLE_LOGITS", 0)
    monkeypatch.setattr(chunked, "_CHECK_EVERY", 2)
    model = build("qwen3", vocab_size=VOCABULARY)
    micro_batch_losses(model, batch_of())
    factors = iter([2, 1, 2, 2])
    model.lm_head.register_forward_hook(lambda _module, _inputs, logits: next(factors) * logits)
    for unrefused_passes in (0, 2):
        for _ in range(unrefused_passes):
            micro_batch_losses(model, batch_of())
        with pytest.raises(ConfigError, match="logits change after the LM head"):
            micro_batch_losses(model, batch_of())


def test_label_outside_the_vocabulary_makes_the_loss_nan():
    hidden, weight, labels = loss_inputs(4, 8, VOCABULARY, torch.float32)
    labels[0] = VOCABULARY
    assert LOSSES["chunked"](hidden, weight, labels).isnan()


@pytest.mark.parametrize(("dtype", "loss_scale"), [(torch.bfloat16, 1.0), (torch.float16, 1024.0)], ids=str)
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_16_bit_gradients_are_as_accurate_as_with_whole_logits(device, dtype, loss_scale):
    """The labels are so likely that most of the other probabilities underflow in fp16 without the loss scale."""
    _, weight, labels = (tensor.detach().to(device) for tensor in loss_inputs(64, 32, 2000, dtype))
    hidden = 18 * F.normalize(weight[labels])

    def gradients(name, dtype):
        inputs = [tensor.to(dtype, copy=True).requires_grad_() for tensor in (hidden, weight)]
        return torch.autograd.grad(loss_scale * LOSSES[name](*inputs, labels), inputs)

    runs = gradients("chunked", dtype), gradients("whole", dtype), gradients("whole", torch.float32)
    for ours, plain, exact in zip(*runs, strict=True):
        assert (ours - exact).norm() <= 1.5 * (plain - exact).norm()
        assert ours.count_nonzero() >= 0.99 * plain.count_nonzero()


@pytest.mark.parametrize("tokens", [128, 1280])
def test_peak_is_below_one_byte_per_logit(tokens):
    inputs = loss_inputs(tokens, 8, 4096, torch.bfloat16)
    assert peak_tensor_bytes(lambda: LOSSES["chunked"](*inputs).backward()) < tokens * 4096
    assert peak_tensor_bytes(lambda: LOSSES["whole"](*inputs).backward()) > 10 * tokens * 4096
