"""A packed row of a hybrid model gives the logits and gradients of its documents alone."""

from __future__ import annotations

import sys
from unittest import mock

import pytest
import torch
from transformers import DataCollatorWithFlattening, modeling_flash_attention_utils

from moe_fragment.backends.deepspeed.pipeline.stages import copy_layer, pipeline_layers, run
from moe_fragment.data.batch import Batch
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.recurrent.operators import unwrap_torch_function
from moe_fragment.models.attention.scores import ScoreOptions
from moe_fragment.models.loss import batch_options
from moe_fragment.models.packing import PACKABLE_HYBRID, batch_layout, check_packing
from moe_fragment.schema import ConfigError
from tests.models.attention.recurrent.hybrids import (
    DOCUMENTS,
    assert_same,
    build_hybrid,
    packed_batch,
    results,
    results_alone,
    results_packed,
    token_logits,
)
from tests.models.attention.test_functional import reference

QUICK = {"qwen3_next", "nemotron_h"}
FAMILIES = [
    *sorted(QUICK),
    *(pytest.param(name, marks=pytest.mark.slow) for name in sorted(PACKABLE_HYBRID - QUICK)),
]


def call_as_a_script(model):
    """Call the model as a padding-free collator does: with positions, and without a word about the cache."""
    inputs = [document[:-1] for document in DOCUMENTS]
    positions = torch.cat([torch.arange(len(tokens)) for tokens in inputs])
    return results(model, model(torch.cat(inputs)[None], position_ids=positions[None]).logits[0])


@pytest.mark.parametrize("family", FAMILIES)
def test_packed_documents_equal_the_documents_alone(family):
    model, plain = build_hybrid(family)
    check_packing(model.config, "sdpa")
    assert batch_layout(model.config, "sdpa") == "flat"
    expected = results_alone(plain)
    assert_same(results_packed(model, packed_batch("flat")), expected)
    assert_same(results_packed(model, packed_batch("padded")), expected)
    assert_same(call_as_a_script(model), expected)
    recompute_layers(model)
    assert_same(results_packed(model, packed_batch("flat")), expected)


@pytest.mark.parametrize("family", FAMILIES)
def test_the_documents_leak_if_only_attention_separates_them(family):
    with mock.patch("moe_fragment.models.attention.decoder.PACKABLE_HYBRID", frozenset()):
        model, plain = build_hybrid(family)
        with pytest.raises(AssertionError, match=r"^logits: .*e-0[12]"):
            assert_same(results_packed(model, packed_batch("flat")), results_alone(plain))


@pytest.mark.parametrize("family", ["qwen3_next"])
def test_rows_of_one_document_run_as_in_transformers(family):
    model, plain = build_hybrid(family, "eager")
    assert_same(results_alone(model), results_alone(plain), tolerance=0)


@pytest.mark.parametrize(
    "family",
    [
        "granitemoehybrid",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("qwen3_next", "kimi_linear")),
    ],
)
def test_pipeline_stages(family):
    model, plain = build_hybrid(family)
    batch = packed_batch("flat")
    stages = [copy_layer(model, index) for index in range(len(pipeline_layers(model)))]
    hidden = batch.input_ids
    for part, stage in stages:
        recompute_layers(part)
        hidden, _ = run(part, stage, hidden, **batch_options(part, batch, head=False))
    actual = results(stages[0][0], token_logits(batch, hidden))
    for part, _ in stages:
        actual |= {name: weight.grad for name, weight in part.named_parameters() if weight.grad is not None}
    assert_same(actual, results_alone(plain))


def test_a_script_with_the_flash_attention_package():
    def varlen(query, key, value, *, cu_seqlens_q, softmax_scale, **_):
        documents = Documents(cu_seqlens_q.diff().tolist(), query.device)
        return reference(query, key, value, None, documents, ScoreOptions(softmax_scale))

    def dense(query, key, value, **options):
        return varlen(query[0], key[0], value[0], cu_seqlens_q=torch.tensor([0, query.shape[1]]), **options)[
            None
        ]

    model, plain = build_hybrid("qwen3_next", "eager")
    model.config._attn_implementation = "flash_attention_2"
    functions = (dense, varlen, None, None, None), (dict, dict)
    single = Batch.of(DOCUMENTS[1][None], 0)
    with mock.patch.object(
        modeling_flash_attention_utils, "lazy_import_flash_attention", return_value=functions
    ):
        assert_same(call_as_a_script(model), results_alone(plain))
        logits = model(single.input_ids, **batch_options(model, single, head=False)).logits
    torch.testing.assert_close(logits, plain(single.input_ids).logits)


@pytest.mark.parametrize("examples", [1, 2])
def test_a_collator_that_also_passes_boundaries(examples):
    model, plain = build_hybrid("qwen3_next")
    collate = DataCollatorWithFlattening(return_flash_attn_kwargs=True, return_seq_idx=True)
    batch = collate([{"input_ids": document.tolist()} for document in DOCUMENTS[-examples:]])
    expected = torch.cat([plain(document[None]).logits for document in DOCUMENTS[-examples:]], dim=1)
    torch.testing.assert_close(model(**batch).logits, expected)


def test_generation_keeps_its_cache():
    options = {"max_new_tokens": 3, "output_logits": True, "return_dict_in_generate": True}
    actual, expected = (
        model.eval().generate(DOCUMENTS[0][None], **options) for model in build_hybrid("nemotron_h")
    )
    torch.testing.assert_close(actual.logits, expected.logits)


def test_a_layer_that_bypasses_the_wrappers_fails(monkeypatch):
    """Kernels from the hub replace the function that calls the convolution."""
    model, _ = build_hybrid("lfm2_moe")
    modeling = sys.modules[type(model).__module__]
    if not hasattr(modeling, "causal_conv1d_forward"):
        pytest.skip(
            "this release of transformers has no function around the convolution for a kernel to replace"
        )
    monkeypatch.setattr(
        modeling, "causal_conv1d_forward", lambda conv, x, *_, **__: conv(x)[..., : x.shape[2]]
    )
    with pytest.raises(RuntimeError, match="did not call causal_conv1d_fn, so its state would carry over"):
        results_packed(model, packed_batch("flat"))


def test_short_documents_save_no_more_activations_than_a_long_one():
    """Memory predictions assume one document per row."""
    model, _ = build_hybrid("nemotron_h")

    def saved_bytes(length):
        storages = {}

        def record(tensor):
            storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
            return tensor

        tokens = torch.arange(256)[None]
        with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
            model(tokens % 60, position_ids=tokens % length)
        return sum(storages.values())

    assert saved_bytes(4) < saved_bytes(256)


def test_the_torch_function_is_found_behind_transformers_wrappers():
    from transformers.models.qwen3_next import modeling_qwen3_next as modeling

    build_hybrid("qwen3_next")
    _, original = modeling.torch_chunk_gated_delta_rule.args
    assert unwrap_torch_function(original).__code__.co_filename == modeling.__file__


@pytest.mark.parametrize(
    ("family", "attention", "options", "message"),
    [
        ("qwen3_next", "eager", {}, r"needs attention per document.* or model\.attention: sdpa$"),
        ("zaya", "sdpa", {"attention_bias": True}, "with attention_bias, its convolutions"),
    ],
)
def test_packing_is_refused_with_the_cause(family, attention, options, message):
    model, _ = build_hybrid(family, attention, **options)
    assert batch_layout(model.config, attention) == "padded"
    with pytest.raises(ConfigError, match=message):
        check_packing(model.config, attention)
