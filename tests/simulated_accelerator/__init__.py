"""A simulated accelerator: the torch device `sim`, which computes with CPU kernels and is as strict as CUDA.

It rejects mixed devices and CPU tensors in collectives, poisons fresh memory and unfinished copies, enforces a memory
limit, and reports operators and host waits. It cannot show races between streams, real NCCL, CUDA's rounding, the
workspaces of kernels, fragmentation, or any time.

A process cannot remove the device again, so tests use it in other processes. Both ways skip if it cannot be built:

* `fleets(2, 1, simulated=True).run(case)` gives each rank of a test fleet a device.
* `Command(home, "moe-fragment", "launch", ..., **environment())` does so for a command and its descendants. The
  clusters of its topology need an `accelerator` other than `cpu`.

From a shell, use `python -m tests.simulated_accelerator COMMAND ...`. A script can also call `install()`. Then:

    with trace() as events:
        step()
    len(events.operators), count_by_line(events.waits)
    torch.accelerator.max_memory_allocated()  # which the run log also records
    torch.sim.set_capacity(16 * 10**9)
"""

from tests.simulated_accelerator.activation import DEVICE, environment, install, require
from tests.simulated_accelerator.tracing import Event, Trace, count_by_line, trace

__all__ = ["DEVICE", "Event", "Trace", "count_by_line", "environment", "install", "require", "trace"]
