"""Formats the results of `doctor --gpu-test` for a bug report."""

from __future__ import annotations

import os
import platform
import re
import socket
import textwrap
from collections import Counter

from moe_fragment.doctor import Diagnosis
from moe_fragment.selftest.results import Report
from moe_fragment.units import format_size

_SECRET_NAME = re.compile("SECRET|TOKEN|PASSW|KEY|CREDENTIAL", re.IGNORECASE)
_MIN_SECRET_CHARS = 6
"""Shorter values are switches, such as `TOKENIZERS_PARALLELISM=false`."""


def redact(text: str) -> str:
    """Remove the home directory, the host name, passwords in URLs and secret environment variables from `text`."""
    secrets = [value for name, value in os.environ.items() if _SECRET_NAME.search(name)]
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _MIN_SECRET_CHARS:
            text = text.replace(secret, "***")
    text = re.sub(r"(?<=://)[^/\s]+@", "***@", text)
    for private, public in ((os.path.expanduser("~").rstrip("/"), "~"), (socket.gethostname(), "HOST")):
        if private:
            text = re.sub(rf"(?<![\w-]){re.escape(private)}(?![\w-])", public, text)
    return text


def render(diagnosis: Diagnosis, report: Report) -> str:
    """Return a Markdown code block with the host's versions and problems, and the result of each check."""
    facts = diagnosis.facts
    driver = f", driver {facts['driver']}" if facts["driver"] else ""
    lines = [
        "moe-fragment doctor --gpu-test",
        ", ".join(f"{name} {version or 'missing'}" for name, version in facts["versions"].items()),
        f"Python {facts['python']}, {platform.platform()}",
        f"{facts['cores']} cores, {format_size(facts['memory_bytes'])} of memory{driver}",
        "",
    ]
    rows: list[tuple[str, str, str]] = [
        (finding.severity, finding.check, redact(f"{finding.message}; {finding.fix}"))
        for finding in diagnosis.findings
    ]
    rows += [(result.status, name, result.message) for name, result in report.checks.items()]
    lines += [f"{status.replace('failed', 'FAILED'):8} {name:19} {message}" for status, name, message in rows]
    for name, result in report.checks.items():
        if result.log:
            lines += ["", f"Output of {name}:", textwrap.indent(result.log, "  ")]
    totals = [f"{count} {status}" for status, count in Counter(status for status, _, _ in rows).items()]
    lines += ["", ", ".join([*totals, *(["interrupted"] if report.interrupted else [])])]
    if report.devices is not None and report.devices.kind == "cpu":
        lines.append("No GPU was tested: the checks ran on the CPU.")
    if report.logs:
        lines.append(f"The complete logs are in {report.logs}")
    return "\n".join(["```", *lines, "```"])
