"""User-facing errors of the notebook views, displayed without a traceback."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class ViewError(ValueError):
    """Raised when a view cannot be displayed. Notebooks show only the message, without a traceback."""

    def _render_traceback_(self) -> list[str]:
        """Return the lines that IPython shows instead of a traceback. The cell still fails."""
        return [f"moe_fragment: {self}"]


@contextmanager
def user_errors() -> Iterator[None]:
    """Convert OSError and this package's ValueError subclasses to `ViewError`. Other errors keep their traceback."""
    try:
        yield
    except ViewError:
        raise
    except (ValueError, OSError) as error:
        if isinstance(error, OSError) or type(error).__module__.startswith("moe_fragment."):
            raise ViewError(str(error)) from error
        raise
