"""The extras of this package that install the driver of each kind of bucket."""

from __future__ import annotations

import re

_EXTRAS = {
    "s3": "s3",
    "s3a": "s3",
    "gs": "gcs",
    "gcs": "gcs",
    "abfs": "azure",
    "abfss": "azure",
    "az": "azure",
}


def storage_extras(text: str) -> list[str]:
    """Return the sorted names of the extras that the URLs in `text` need."""
    schemes = re.findall(r"\b(\w+)://", text)
    return sorted({_EXTRAS[scheme] for scheme in schemes if scheme in _EXTRAS})


def missing_driver_message(url: str, error: ImportError) -> str:
    """Return the message for a failure to import the driver of `url`, with the extra that provides it."""
    extras = storage_extras(url)
    if not extras or "pip install" in str(error):
        return str(error)
    return f"{error}; run `pip install 'moe_fragment[{','.join(extras)}]'`"
