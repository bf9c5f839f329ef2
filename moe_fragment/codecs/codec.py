"""Compresses a gradient or parameter delta into a uint8 payload for trunk synchronization.

A codec is an optional sparsifier followed by a value format. A payload holds the encoded values and then their
sparse indices. It is uint8 because gloo cannot send fp8 or int16. A payload records neither its codec nor the
vector's size: both ends know them from the configuration.

Vectors are processed in chunks. On a CPU, the payload does not depend on the chunk size.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch

from moe_fragment._attribute_alias import Alias
from moe_fragment.codecs.blocks import NonFiniteError, check_encodable
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import Decoder, Sparsifier, ValueFormat
from moe_fragment.codecs.staging import HostCopy, to_device
from moe_fragment.wire_formats.codecs import CodecConfig

__all__ = ["Codec", "NonFiniteError"]

_MEMORY_FACTOR = 8
"""Upper bound on the memory needed for encoding, including int64 indices, as a multiple of the vector's size."""


class Codec(CodecConfig):
    """Encodes and decodes vectors of any size. Scratch buffers are reused between calls and are thread-local."""

    values: ValueFormat
    sparsifier: Sparsifier | None

    def __init__(self, values: ValueFormat, sparsifier: Sparsifier | None = None) -> None:
        super().__init__(values, sparsifier)
        self.scratch = Scratch()
        self.accelerator = torch.device("cpu")
        """The accelerator on which CPU vectors are encoded while it has enough free memory; `cpu` disables this."""

    @property
    def cast(self) -> torch.dtype | None:
        """The target dtype if the codec only downcasts and keeps fp32's range (bf16); otherwise None.

        Such a codec can be used with all-reduce.
        """
        return self.values.cast if not self.sparse else None

    @torch.no_grad()
    def encode(
        self, vector: torch.Tensor, *, seed: int = 0, gradient: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Compress `vector` into a uint8 payload on the same device.

        Args:
            vector: a floating-point tensor of any shape and strides. It is flattened and processed in fp32.
            seed: seeds stochastic rounding. The result is deterministic for a given seed and device type.
            gradient: the loss gradient for each element of `vector`, as a 1-D fp32 tensor on any device. A codec may
                use the gradient to weight each element's quantization error.

        Raises:
            NonFiniteError: the vector contains NaN, infinity or a value outside fp32's range.
        """
        if vector.device.type == "cpu" and self._fits_on_accelerator(vector):
            payload = HostCopy.of(
                self.encode(to_device(vector, self.accelerator), seed=seed, gradient=gradient)
            ).wait()
            self.scratch.release(self.accelerator)  # training needs the memory
            return payload
        flat = self._flat(vector)
        if self.sparse or not self.values.rejects_non_finite:
            check_encodable(flat)
        gradient = None if gradient is None else to_device(gradient, flat.device)
        if self.sparsifier is None:
            payload = flat.new_empty(self.values.payload_bytes(len(flat)), dtype=torch.uint8)
            self.values.encode_weighted(gradient, flat, payload, self.scratch, seed)
            return payload
        coordinates, index = self.sparsifier.select(flat, self.scratch)
        split = self.values.payload_bytes(len(coordinates))
        payload = flat.new_empty(split + len(index), dtype=torch.uint8)
        gradient = None if gradient is None else gradient.index_select(0, coordinates)
        self.values.encode_weighted(
            gradient, flat.index_select(0, coordinates), payload[:split], self.scratch, seed
        )
        payload[split:] = index
        return payload

    @torch.no_grad()
    def decode(self, payload: torch.Tensor, size: int, *, out: torch.Tensor | None = None) -> torch.Tensor:
        """Decompress `payload` into an fp32 vector of `size` elements.

        The result is on the payload's device, and is new unless `out` is given. Elements that sparsification dropped
        are zero.

        Raises:
            ValueError: the payload is corrupt.
        """
        if out is not None and (
            out.dtype != torch.float32 or out.shape != (size,) or not out.is_contiguous()
        ):
            raise ValueError(
                f"out: expected a contiguous fp32 tensor of shape [{size}], got {out.dtype} of shape {list(out.shape)}"
            )
        if self.sparsifier is None:
            return self._decode_values(payload, size, out)
        coordinates, values = self.decode_sparse(payload, size)
        return (values.new_zeros(size) if out is None else out.zero_()).index_copy_(0, coordinates, values)

    def decode_chunks(self, payload: torch.Tensor, size: int) -> Iterator[tuple[slice, torch.Tensor]]:
        """Decompress a dense codec's payload of `size` elements, yielding (span of the vector, fp32 values).

        Each chunk is valid until this thread requests another chunk from this codec, of any payload.

        Raises:
            ValueError: the payload is corrupt. Earlier chunks may have been yielded already.
        """
        step = self.values.chunk_size(size, payload.device)
        decode = self.decoder(payload, size)
        for start in range(0, size, step):
            span = slice(start, min(start + step, size))
            chunk = self.scratch.get("decoded", span.stop - start, torch.float32, payload.device)
            decode(span, chunk)
            yield span, chunk

    def decoder(self, payload: torch.Tensor, size: int) -> Decoder:
        """Return a function that decodes a dense codec's payload of `size` elements; see `ValueFormat.decoder`."""
        assert not self.sparse
        if type(self.values).decode is ValueFormat.decode:
            return self.values.decoder(self._checked(payload, size), size, self.scratch)
        whole = self._decode_values(payload, size)  # this format decodes only whole vectors

        def copy(span: slice, out: torch.Tensor) -> None:
            out.copy_(whole[span])

        return copy

    def decode_sparse(self, payload: torch.Tensor, size: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Decompress a sparse codec's payload for a vector of `size` elements into (ascending indices, fp32 values).

        Raises:
            ValueError: the payload is corrupt.
        """
        assert self.sparsifier is not None
        coordinates, index_bytes = self.sparsifier.locate(_bytes(payload), size, self.scratch)
        return coordinates, self._decode_values(payload[: len(payload) - index_bytes], len(coordinates))

    @torch.no_grad()
    def add(
        self,
        payload: torch.Tensor,
        total: torch.Tensor,
        *,
        weight: float = 1.0,
        counts: torch.Tensor | None = None,
    ) -> None:
        """Decode `payload` and add `weight` times the result to `total` in place.

        `total` and `counts` are fp32 vectors of the uncompressed length. The payload may be on any device. A sparse
        payload is added without building a dense copy.

        If `counts` is given, `weight` is added to it at each index that the payload contains. After several calls,
        `total / counts` is then the weighted mean of the values received for each index.

        Raises:
            ValueError: the payload is corrupt. `total` and `counts` are left unchanged.
        """
        for name, tensor in (("total", total), ("counts", counts)):
            if tensor is not None and (tensor.dtype != torch.float32 or tensor.shape != (total.numel(),)):
                raise ValueError(
                    f"{name}: expected an fp32 tensor of shape [{total.numel()}], "
                    f"got {tensor.dtype} of shape {list(tensor.shape)}"
                )
        payload = _bytes(payload).to(total.device)
        if self.sparsifier is None:
            total.add_(self._decode_values(payload, len(total)), alpha=weight)
            if counts is not None:
                counts.add_(weight)
            return
        coordinates, values = self.decode_sparse(payload, len(total))
        total.index_add_(0, coordinates, values, alpha=weight)
        if counts is not None:
            counts.index_add_(0, coordinates, torch.full_like(values, weight))

    def _fits_on_accelerator(self, vector: torch.Tensor) -> bool:
        if self.accelerator.type == "cpu":
            return False
        free, _ = torch.accelerator.get_memory_info(self.accelerator)
        return free > _MEMORY_FACTOR * vector.nbytes

    def _flat(self, vector: torch.Tensor) -> torch.Tensor:
        if not vector.is_floating_point():
            raise ValueError(f"the vector to encode must be floating-point, got {vector.dtype}")
        if vector.dtype == torch.float32 and vector.is_contiguous():
            flat = vector.detach().view(-1)
            # A tensor with fewer than two elements is contiguous at any stride, but a byte view needs stride 1.
            if flat.stride(0) == 1:
                return flat
        flat = self.scratch.get("flat", vector.numel(), torch.float32, vector.device)
        flat.view(vector.shape).copy_(vector)
        return flat

    def _checked(self, payload: torch.Tensor, size: int) -> torch.Tensor:
        payload, expected = _bytes(payload), self.values.payload_bytes(size)
        if len(payload) != expected:
            raise ValueError(
                f"corrupt payload: expected {expected} bytes for {size} values, got {len(payload)}"
            )
        return payload

    def _decode_values(
        self, payload: torch.Tensor, size: int, out: torch.Tensor | None = None
    ) -> torch.Tensor:
        payload = self._checked(payload, size)
        out = payload.new_empty(size, dtype=torch.float32) if out is None else out
        self.values.decode(payload, out, self.scratch)
        return out

    lender = Alias("accelerator")


def _bytes(payload: torch.Tensor) -> torch.Tensor:
    if payload.dtype != torch.uint8 or payload.dim() != 1:
        raise ValueError(f"the payload must be a 1-D uint8 tensor, got {payload.dtype} {list(payload.shape)}")
    return payload.contiguous()
