"""Code for processes that stand in for ranks. It does not import the package, so that they start quickly."""

from moe_fragment.launch.exit_record import ATTEMPT, ExitKind, ExitRecord


def reports(message: str, kind: ExitKind = ExitKind.ERROR, detail: str = "") -> str:
    """Return a line of Python that writes an exit record for the attempt of its process."""
    line = ExitRecord(message, kind, detail).encode("<ID>")
    return f"import os; os.write(2, {line!r}.replace(b'<ID>', os.environ.get({ATTEMPT!r}, '').encode()))\n"
