"""The simulated accelerator behind DeepSpeed's accelerator interface."""

from __future__ import annotations

from functools import partial

import torch
from deepspeed.accelerator.abstract_accelerator import DeepSpeedAccelerator
from deepspeed.accelerator.cpu_accelerator import CPU_Accelerator

from tests.simulated_accelerator import device_module


def _constructor(dtype: torch.dtype) -> property:
    return property(lambda self: partial(torch.tensor, dtype=dtype, device=self.device_name()))


class SimulatedAccelerator(CPU_Accelerator):
    """An asynchronous device with pinned memory. It inherits the CPU's op builders and random number generator."""

    Event = torch.Event
    Stream = torch.Stream
    BFloat16Tensor = _constructor(torch.bfloat16)
    ByteTensor = _constructor(torch.uint8)
    DoubleTensor = _constructor(torch.float64)
    FloatTensor = _constructor(torch.float32)
    HalfTensor = _constructor(torch.float16)
    IntTensor = _constructor(torch.int32)
    LongTensor = _constructor(torch.int64)

    current_device = staticmethod(device_module.current_device)
    current_stream = staticmethod(device_module.current_stream)
    default_stream = staticmethod(device_module.current_stream)
    device_count = staticmethod(device_module.device_count)
    set_device = staticmethod(device_module.claim_device)
    stream = staticmethod(device_module.stream)
    synchronize = staticmethod(device_module.synchronize)
    memory_allocated = staticmethod(torch.accelerator.memory_allocated)
    max_memory_allocated = staticmethod(torch.accelerator.max_memory_allocated)

    # The CPU accelerator disables pinning.
    pin_memory = DeepSpeedAccelerator.pin_memory
    _torch_pin_memory = DeepSpeedAccelerator._torch_pin_memory
    _torch_empty_pinned = DeepSpeedAccelerator._torch_empty_pinned

    def __init__(self, name: str, backend: str) -> None:
        super().__init__()
        self._name = name
        self._communication_backend_name = backend

    def is_synchronized_device(self) -> bool:
        return False

    def use_host_timers(self) -> bool:
        return True

    def device_name(self, device_index: int | None = None) -> str:
        return self._name if device_index is None else f"{self._name}:{device_index}"

    def device(self, device_index: int | None = None) -> torch.device:
        return torch.device(self._name, device_index)

    def current_device_name(self) -> str:
        return self.device_name(self.current_device())

    def on_accelerator(self, tensor: torch.Tensor) -> bool:
        return tensor.device.type == self._name

    def total_memory(self, device_index: int | None = None) -> int:
        return torch.accelerator.get_memory_info()[1]

    def available_memory(self, device_index: int | None = None) -> int:
        return torch.accelerator.get_memory_info()[0]

    def create_op_builder(self, op_name: str) -> object:
        # DeepSpeed would compile its shared-memory collectives, which are for CPU tensors.
        return None if op_name == "ShareMemCommBuilder" else super().create_op_builder(op_name)
