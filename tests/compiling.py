"""Runs regions through Dynamo and AOTAutograd without generating code, which takes a tenth of the time."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager

from moe_fragment.compilation.compiler import Compiler
from moe_fragment.compilation.region import set_runner
from moe_fragment.models.regions import use_regions, use_rotary_regions


@contextmanager
def compiling(model=None, backend="aot_eager", **options):
    """Yield an active compiler. `model` gets its regions first."""
    with ExitStack() as cleanup:
        if model is not None:
            use_regions(model)
            use_rotary_regions(model, cleanup)
        compiler = Compiler(backend=backend, **options)
        set_runner(compiler)
        cleanup.callback(set_runner, None)
        yield compiler
