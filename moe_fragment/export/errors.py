"""Failures of an export that its caller can remedy."""

from __future__ import annotations

from moe_fragment.checkpoint.format import CheckpointError

BASE_OPTION = "with --base"
"""How the messages of `MissingBaseError` say that another base model is given."""


class IncompleteAdapterError(CheckpointError):
    """An adapter cannot represent the trained model, but the merged model can."""


class MissingBaseError(CheckpointError):
    """The export needs a base model that the caller has to name."""

    def reworded(self, option: str) -> str:
        """Return the message for a caller that names the base model with `option`, such as "as model.pretrained"."""
        return str(self).replace(BASE_OPTION, option)
