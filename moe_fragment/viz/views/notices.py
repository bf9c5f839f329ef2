"""Sentences beside widgets: they wrap wherever they are, and are in the letters of whichever theme there is."""

from __future__ import annotations

import html

from moe_fragment.viz.render import palette


def notice(text: str, *, trouble: bool = False) -> str:
    """HTML of a sentence, with a bar beside it if it is about something that went wrong; nothing for an empty one."""
    if not text:
        return ""
    bar = f"border-left: 4px solid {palette.NOTICE}; padding-left: 8px; margin: 4px 0; " if trouble else ""
    style = f"{bar}line-height: 1.5; white-space: normal; overflow-wrap: anywhere"
    return f'<div style="{style}">{html.escape(text)}</div>'
