"""HTML formatting of status and error messages in notebook widgets.

The messages are word-wrapped and follow the notebook's theme.
"""

from __future__ import annotations

import html

from moe_fragment.viz.render import palette


def notice(text: str, *, trouble: bool = False) -> str:
    """Format a message as HTML, with a coloured bar if `trouble` is set. Empty text gives an empty string."""
    if not text:
        return ""
    bar = f"border-left: 4px solid {palette.NOTICE}; padding-left: 8px; margin: 4px 0; " if trouble else ""
    style = f"{bar}line-height: 1.5; white-space: normal; overflow-wrap: anywhere"
    return f'<div style="{style}">{html.escape(text)}</div>'
