"""Turn the interruption notice of an AWS spot instance into SIGTERM.

SkyPilot notices a preempted virtual machine only once it is gone, and sends the job no signal. AWS announces the
interruption two minutes ahead, but only in the instance metadata, so `join` polls it there.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator

from moe_fragment.launch.startup_phases import write_log

_DEFAULT_ENDPOINT = "http://169.254.169.254"
_POLL_S = 5.0
"""The interval that AWS recommends."""
_TIMEOUT_S = 2.0


def metadata_endpoint() -> str | None:
    """Return the URL of the instance metadata service if SkyPilot runs this process on AWS, or else None.

    The two `AWS_EC2_METADATA_*` variables have the same meaning as in the AWS SDKs.
    """
    try:
        is_on_aws = json.loads(os.environ["SKYPILOT_CLUSTER_INFO"])["cloud"] == "AWS"
    except KeyError, TypeError, ValueError:
        return None
    if not is_on_aws or os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        return None
    return (os.environ.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") or _DEFAULT_ENDPOINT).rstrip("/")


def has_notice(endpoint: str) -> bool:
    """Return whether AWS has announced an interruption. Until then, the metadata item does not exist."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # a proxy is another instance
    lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
    try:
        request = urllib.request.Request(f"{endpoint}/latest/api/token", headers=lifetime, method="PUT")
        with opener.open(request, timeout=_TIMEOUT_S) as response:
            token = {"X-aws-ec2-metadata-token": response.read().decode()}
        request = urllib.request.Request(f"{endpoint}/latest/meta-data/spot/instance-action", headers=token)
        with opener.open(request, timeout=_TIMEOUT_S) as response:
            return "action" in json.load(response)
    except urllib.error.HTTPError as error:
        error.close()  # it holds the response
        return False
    except OSError, ValueError, TypeError, http.client.HTTPException:
        return False


@contextlib.contextmanager
def watch_spot_notice() -> Iterator[None]:
    """Send SIGTERM to this process if an interruption is announced during the block. Do nothing outside AWS."""
    endpoint, ended = metadata_endpoint(), threading.Event()

    def watch(url: str) -> None:
        while not ended.wait(_POLL_S):
            if has_notice(url) and not ended.is_set():
                write_log("AWS has announced the interruption of this spot instance")
                os.kill(os.getpid(), signal.SIGTERM)
                return

    if endpoint is not None:
        threading.Thread(target=watch, args=(endpoint,), name="spot notice", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
