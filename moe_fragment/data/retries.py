"""Decides when a failed read of a data file is repeated."""

from __future__ import annotations

import logging
import threading
import time
from http import HTTPStatus

import fsspec
from datasets import config as datasets_config
from datasets.utils.file_utils import is_local_path
from packaging.version import Version

from moe_fragment.coordination.object_store.errors import http_status

log = logging.getLogger(__name__)

_FIRST_DELAY_S = 1.0
_MAX_DELAY_S = 30.0
_RETRY_S = 600.0
# File systems share no base class for transient errors, and the HTTP one reports an outage as FileNotFoundError.
_PERMANENT_ERRORS = (ValueError, TypeError, LookupError, ImportError, NotImplementedError)


def is_remote(pattern: str) -> bool:
    """Return whether `pattern` is in a bucket, or on an HTTP server other than the Hugging Face Hub."""
    url = pattern.rpartition("::")[2]  # `zip://*::URL` names the members of an archive
    return "://" in url and not url.startswith(("file://", "hf://", f"{datasets_config.HF_ENDPOINT}/"))


def is_permanent(error: Exception, url: str, *, is_reloaded: bool) -> bool:
    """Return whether reading the file `url` again would raise `error` again."""
    if isinstance(error, PermissionError) or http_status(error) == HTTPStatus.FORBIDDEN:
        return is_reloaded or not is_remote(url)  # a retry may find renewed credentials
    # Decompressors raise OSError too, but a failure of a mounted file system has an errno.
    is_damaged = is_local_path(url) and getattr(error, "errno", None) is None
    return is_damaged or isinstance(error, _PERMANENT_ERRORS)


def single_attempt_options(url: str) -> dict[str, int]:
    """Return the storage options that disable fsspec's own retries of `url`, which cannot be interrupted."""
    has_retries = url.startswith(("http://", "https://")) and Version(fsspec.__version__) >= Version("2027.1")
    return {"retries": 0} if has_retries else {}


def reload_credentials(url: str) -> None:
    """Discard the cached file systems of a remote `url`, because each has read its credentials only once."""
    protocol = url.rpartition("::")[2].partition("://")[0]
    fsspec.get_filesystem_class(protocol).clear_instance_cache()


class Backoff:
    """The growing delays between the retries of one operation. They end when `abandoned` is set."""

    def __init__(self, abandoned: threading.Event | None = None) -> None:
        self._abandoned = abandoned
        self._delay_s = _FIRST_DELAY_S
        self._deadline_s = time.monotonic() + _RETRY_S

    @property
    def is_exhausted(self) -> bool:
        """Whether the operation has failed for so long that it is given up."""
        return time.monotonic() >= self._deadline_s or bool(self._abandoned and self._abandoned.is_set())

    def wait(self, problem: str) -> None:
        """Log `problem`, and sleep until the next attempt."""
        log.warning("%s; retrying in %g s", problem, self._delay_s)
        (self._abandoned.wait if self._abandoned else time.sleep)(self._delay_s)
        self._delay_s = min(2 * self._delay_s, _MAX_DELAY_S)
