"""The result of an export."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True)
class Exported:
    """Describes an exported model or adapter."""

    path: Path
    step: int
    architecture: str
    """The class that loads the model, or the base model of an adapter."""
    needs_moe_fragment: bool = False
    """Whether loading requires `import moe_fragment`, because no stock class computes this model."""
    why: str = ""
    """The options that no stock class has, if it needs moe_fragment."""
    adapter: bool = False
    """Whether this is a peft adapter."""
    left_out: list[str] = field(default_factory=list)
    """Files, tensors and settings that did not reach the export, with the reasons."""
    warnings: list[str] = field(default_factory=list)
    """Other things to know before using the export."""
