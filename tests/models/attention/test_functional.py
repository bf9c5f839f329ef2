"""Every attention kernel gives the values and gradients of the whole score matrix under a block-diagonal mask."""

from __future__ import annotations

import random
from unittest import mock

import pytest
import torch
import torch.nn.functional as F

from benchmarks.train.kernels import peak_tensor_bytes
from moe_fragment.models.attention import flash
from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.functional import document_attention
from moe_fragment.models.attention.scores import ScoreOptions, masked_attention
from moe_fragment.models.attention.sdpa import bucketed_sdpa
from tests.models.attention.flash_reference import flash_on_cpu

LENGTHS = [7, 7, 1, 150, 2, 100]
"""Two documents cross the boundaries between blocks of queries."""
LAYERS = {
    "plain": {},
    "window": {"window": 5},
    "window one short of a document": {"window": 149},
    "sinks": {"sinks": True},
    "sinks and window": {"sinks": True, "window": 16},
    "narrow values": {"value_size": 8},
    "wide values": {"value_size": 24, "sinks": True},
    "soft cap": {"softcap": 1.5, "sinks": True, "window": 40},
}


def reference(query, key, value, sinks, documents, options):
    mask = torch.block_diag(*(torch.ones(length, length) for length in documents.lengths)).tril()
    if options.window is not None:
        mask = mask.triu(1 - options.window)
    inputs = [tensor.transpose(0, 1).unsqueeze(0) for tensor in (query, key, value)]
    return masked_attention(*inputs, sinks, mask.bool(), options)[0]


def run(attend, lengths=LENGTHS, *, device="cpu", dtype=torch.float32, value_size=16, sinks=False, **options):
    """Return the output and the gradients for seeded inputs."""
    torch.manual_seed(0)
    tokens = sum(lengths)
    shapes = [(tokens, 4, value_size), (tokens, 4, 16), (tokens, 2, 16), (tokens, 2, value_size), (4,)]
    grad, *inputs = (torch.randn(shape).to(device, dtype).requires_grad_() for shape in shapes)
    documents = Documents(lengths, grad.device)
    out = attend(*inputs[:3], inputs[3] if sinks else None, documents, ScoreOptions(0.3, **options))
    return [out.detach(), *torch.autograd.grad(out, inputs if sinks else inputs[:3], grad)]


def assert_close(actual, expected, tolerance=1e-5):
    for ours, plain in zip(actual, expected, strict=True):
        assert (ours.cpu() - plain).norm() <= tolerance * plain.norm()


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 3e-2)], ids=str)
@pytest.mark.parametrize("layer", LAYERS)
def test_cpu_kernels(layer, dtype, tolerance):
    assert_close(
        run(document_attention, dtype=dtype, **LAYERS[layer]), run(reference, **LAYERS[layer]), tolerance
    )


@pytest.mark.parametrize("layer", LAYERS)
def test_one_launch_of_the_variable_length_kernel_covers_all_documents(layer):
    with flash_on_cpu() as kernel:
        assert_close(run(document_attention, **LAYERS[layer]), run(reference, **LAYERS[layer]))
    assert kernel.call_count == (layer != "soft cap")


def test_the_variable_length_call_fits_the_shapes_that_torch_declares():
    layer = {"sinks": True, "window": 16, "value_size": 8, "dropout": 0.1}
    with mock.patch.object(flash, "is_available", return_value=True):
        results = run(document_attention, device="meta", dtype=torch.bfloat16, **layer)
    assert [result.shape for result in results] == [result.shape for result in run(reference, **layer)]


@pytest.mark.gpu
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-4), (torch.float16, 1e-2)], ids=str)
@pytest.mark.parametrize("layer", LAYERS)
def test_gpu_kernels(layer, dtype, tolerance):
    actual = run(document_attention, device="cuda", dtype=dtype, **LAYERS[layer])
    assert_close(actual, run(reference, **LAYERS[layer]), tolerance)


@pytest.mark.gpu
def test_ampere_and_later_gpus_use_the_variable_length_kernel():
    query = torch.zeros(16, 4, 64, device="cuda", dtype=torch.float16)
    key = query[:, :2].contiguous()
    expected = not torch.version.hip and torch.cuda.get_device_capability() >= (8, 0)
    assert flash.is_available(query, key, key, 0.0) == expected


def in_buckets(query, key, value, _sinks, documents, options):
    return bucketed_sdpa((query, key, value), documents, options)


@pytest.mark.parametrize("lengths", [LENGTHS, [64, 64], [128, 64]], ids=str)
def test_buckets(lengths):
    assert_close(run(in_buckets, lengths), run(reference, lengths))


def test_many_documents_need_few_launches_and_lengths_on_an_accelerator():
    lengths = random.Random(0).choices(range(1, 2049), k=200)
    query = torch.empty(sum(lengths), 2, 8, device="meta")
    with mock.patch.object(F, "scaled_dot_product_attention", wraps=F.scaled_dot_product_attention) as sdpa:
        document_attention(query, query, query, None, Documents(lengths, query.device), ScoreOptions(1.0))
    assert [call.args[0].shape[2] for call in sdpa.call_args_list] == [64, 128, 256, 512, 1024, 1536, 2048]


@pytest.mark.parametrize("layer", ["plain", "soft cap"])
def test_dropout(layer):
    expected = run(reference, **LAYERS[layer])
    assert_close(run(document_attention, dropout=1e-12, **LAYERS[layer]), expected)
    assert not torch.allclose(run(document_attention, dropout=0.5, **LAYERS[layer])[0], expected[0], atol=0.1)


@pytest.mark.parametrize("layer", ["plain", "sinks and window"])
def test_autocast(layer):
    with torch.autocast("cpu", torch.bfloat16):
        actual = run(document_attention, **LAYERS[layer])
    assert actual[0].dtype == torch.bfloat16
    assert_close(actual, run(reference, **LAYERS[layer]), 3e-2)


@pytest.mark.parametrize("layer", ["narrow values", "window", "sinks"])
def test_memory_is_linear_in_the_length_of_a_document(layer):
    short = peak_tensor_bytes(lambda: run(document_attention, [256], **LAYERS[layer]))
    long = peak_tensor_bytes(lambda: run(document_attention, [1024], **LAYERS[layer]))
    assert long < 5 * short
