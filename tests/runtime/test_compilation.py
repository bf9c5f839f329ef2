"""A run compiles in its first steps, and later only for calls that keep missing their graphs."""

from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest
import torch

from moe_fragment.observe.slowed_steps import WARM_UP_STEPS
from moe_fragment.runtime.compilation import REVIEW_STEPS, Compilation
from tests.compilation.test_compiler import inputs, scaled_sine


def test_only_calls_that_keep_missing_their_graphs_are_compiled_later(monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    fabric = SimpleNamespace(
        local_ranks=1,
        cluster=0,
        catching_up=(),
        cluster_gather=lambda value: [value],
        busy=lambda *_, **__: nullcontext(),
    )
    announced = []
    hooks = SimpleNamespace(
        log_event=lambda kind, message, **fields: announced.append((kind, message, fields))
    )
    with closing(Compilation(torch.nn.Identity(), fabric, hooks, 1.0)) as compilation:
        compilation.compiler._backend = "eager"

        def train(widths):
            for width in widths:
                scaled_sine(*inputs(5, width))
                compilation.post_step(None)

        train([4] * WARM_UP_STEPS)
        train([4, 6] * REVIEW_STEPS)
        assert [kind for kind, _, _ in announced] == ["compiled"]
        train([6] * (REVIEW_STEPS + WARM_UP_STEPS))
    (_, _, first), (kind, message, _), (_, _, second) = announced
    assert kind == "compiling"
    assert message.endswith(f"no graph has fitted {REVIEW_STEPS} recent calls of {scaled_sine.name}")
    assert (first["graphs"], second["graphs"]) == (1, 1)
    assert first["seconds"] + second["seconds"] == pytest.approx(compilation.compiler.report.seconds)
