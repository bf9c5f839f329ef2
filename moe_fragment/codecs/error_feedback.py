"""Error feedback: the compression error of one sync round is added to the input of the next.

The accumulated error is called the residual. Each round sets `residual = decay * residual + update - sent`, where
`sent` is what the receiver decodes. With `decay=1` no part of an update is lost. 1-bit Adam, DeMo and SparseLoCo also
use error feedback.

Each rank keeps its own residual and saves it in checkpoints. A failed round leaves the residual unchanged.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.blocks import check_finite
from moe_fragment.codecs.chunks import chunks
from moe_fragment.codecs.codec import Codec


class ErrorFeedback:
    """Accumulates a vector's compression error (the residual, fp32 [size]) and adds it to the next sync round.

    `encode` computes a pending residual, which takes effect only on `commit`.
    `decay` is the fraction of the residual carried into the next round, from 0 to 1. SparseLoCo uses 0.95.
    """

    def __init__(self, size: int, decay: float, device: torch.device | str = "cpu") -> None:
        if not 0 <= decay <= 1:
            raise ValueError(f"error-feedback decay: expected 0 to 1, got {decay}")
        self.decay = decay
        self._residual = torch.zeros(size, dtype=torch.float32, device=device)
        self._next = torch.empty_like(self._residual)
        self._pending = False

    @property
    def state(self) -> torch.Tensor:
        """The accumulated compression error as of the last `commit`, fp32 [n]. Later syncs overwrite this tensor."""
        return self._residual

    @torch.no_grad()
    def load(self, state: torch.Tensor) -> None:
        """Restore the residual from `state`, discarding the result of any uncommitted `encode`.

        Raises:
            ValueError: `state` has the wrong size or a non-finite value.
        """
        self.pending = state  # validates before the residual changes
        self.commit()

    @property
    def pending(self) -> torch.Tensor | None:
        """The compression error of the last `encode` call, as a 1-D fp32 tensor.

        The value is None before the first `encode`, and after `commit` or `discard`.
        """
        return self._next if self._pending else None

    @pending.setter
    def pending(self, state: torch.Tensor | None) -> None:
        """Restore the compression error of an unfinished sync from a checkpoint.

        `state` replaces the accumulated compression error when `commit` is next called. Pass None if no sync was
        running when the checkpoint was saved.
        """
        self.discard()
        if state is None:
            return
        if state.shape != self._residual.shape:
            raise ValueError(
                f"cannot restore the saved error-feedback residual: expected {len(self._residual)} values, got "
                f"shape {list(state.shape)}"
            )
        self._next.copy_(state.detach())
        check_finite(self._next, "cannot load an error-feedback residual that contains NaN or infinity")
        self._pending = True

    @torch.no_grad()
    def encode(
        self,
        codec: Codec,
        delta: torch.Tensor,
        seed: int = 0,
        *,
        gradient: torch.Tensor | None = None,
        decoded: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Encode `decay * residual + delta` with `codec`. The residual does not change until `commit`.

        `delta` may have any shape, and the codec may change between calls. `seed` and `gradient` go to the codec.
        If the fp32 vector `decoded` is given, it receives the decoded payload. It may be `delta`.

        Raises:
            NonFiniteError: the sum contains NaN or infinity. There is then nothing to commit.
            ValueError: `delta` has the wrong number of elements.
        """
        self.discard()
        if delta.numel() != len(self._residual):
            raise ValueError(
                f"error-feedback delta: expected {len(self._residual)} values, got {delta.numel()}; "
                "the update to encode must have the same size as the residual"
            )
        for span, chunk in chunks(delta.reshape(-1)):
            torch.mul(self._residual[span], self.decay, out=self._next[span]).add_(chunk)
        payload = codec.encode(self._next, seed=seed, gradient=gradient)
        if decoded is not None:
            self._next.sub_(codec.decode(payload, len(self._next), out=decoded))
        elif codec.sparse:
            codec.add(payload, self._next, weight=-1.0)
        else:
            for span, sent in codec.decode_chunks(payload, len(self._next)):
                self._next[span].sub_(sent)
        self._pending = True
        return payload

    def begin(self) -> torch.Tensor:
        """Return the uninitialized `pending` buffer, for a caller that computes the compression error itself."""
        self._pending = True
        return self._next

    def commit(self) -> None:
        """Make the compression error of the last `encode` the new residual, after a successful sync round."""
        if not self._pending:
            raise RuntimeError("no residual is pending; call encode() before commit()")
        self._residual, self._next = self._next, self._residual
        self._pending = False

    def discard(self) -> None:
        """Forget the compression error of the last `encode`, after a failed sync.

        The error accumulated in earlier, successful syncs is kept.
        """
        self._pending = False
