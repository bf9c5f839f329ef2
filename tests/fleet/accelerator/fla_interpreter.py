"""Runs packed hybrid models on the real kernels of flash-linear-attention, in Triton's interpreter.

`test_triton.py` starts this in a new process, because Triton reads `TRITON_INTERPRET` on import. The interpreter
computes fp32 without TF32, so the tolerance is that of fp32.

Usage: `python -m tests.fleet.accelerator.fla_interpreter FAMILY...`
"""

import sys
from unittest import mock

from triton.runtime import Autotuner, interpreter

from moe_fragment.models.attention.recurrent import fla
from tests.models.attention.recurrent.hybrids import (
    assert_same,
    build_hybrid,
    packed_batch,
    results_alone,
    results_packed,
)


def run_first_configuration(tuner: Autotuner, *args: object, **kwargs: object) -> object:
    """Tuning would time the configurations on a GPU."""
    return tuner.fn.run(*args, **kwargs, **tuner.configs[0].all_kwargs())


class LoopIndex(int):
    """A compiled kernel's loop index is a tensor that can be cast, but the interpreter's is a Python integer."""

    def to(self, _dtype: object) -> int:
        return int(self)


class BooleanMasks:
    """The interpreter's loads and stores need boolean masks, but it gives `mask & (scalar < bound)` an integer type."""

    def __init__(self, native):
        self._native = native

    def __getattr__(self, name):
        return getattr(self._native, name)

    def load(self, pointers, mask, *arguments):
        return self._native.load(pointers, mask.astype(bool), *arguments)

    def store(self, pointers, values, mask):
        return self._native.store(pointers, values, mask.astype(bool))


def prepare_interpreter() -> None:
    interpreter._interpreter = BooleanMasks(interpreter._interpreter)
    fla.load_kernels()
    for tuner_class in (Autotuner, *Autotuner.__subclasses__()):
        tuner_class.run = run_first_configuration
    for name, module in sys.modules.items():
        if name.startswith("fla.ops.") and "tl" in vars(module):
            module.range = lambda *bounds: map(LoopIndex, range(*bounds))


def check_family(family: str) -> None:
    model, plain = build_hybrid(family)
    expected = results_alone(plain)
    kernels = fla.load_kernels()
    assert isinstance(kernels, fla.Kernels), kernels
    spies = fla.Kernels(*(mock.Mock(wraps=kernel) for kernel in kernels))
    with (
        mock.patch.object(fla, "find_obstacle", return_value=None),
        mock.patch.object(fla, "load_kernels", return_value=spies),
    ):
        assert_same(results_packed(model, packed_batch("padded")), expected, tolerance=1e-4)
        # One call of the convolution and one of the recurrence serve all documents.
        assert sorted(spy.call_count for spy in spies) == [0, 0, 1, 1]
        tokens = packed_batch("flat").input_ids[:, :20].view(2, 10)
        actual = model(tokens).logits
    assert (actual - plain(tokens).logits).norm() <= 1e-4 * actual.norm()


if __name__ == "__main__":
    prepare_interpreter()
    for name in sys.argv[1:]:
        check_family(name)
