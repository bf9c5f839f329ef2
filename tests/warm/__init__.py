"""Warm starts: test commands are forked from a server that has already imported torch.

A launch starts many processes that each spend seconds on the same imports. With the environment from
`warm()`, `site/sitecustomize.py` hands this package's commands, DeepSpeed's commands and notebook kernels to
the fork server. The fork inherits the arguments, directory, environment, streams and namespaces of the
original process, which remains as a proxy: it forwards signals, returns the exit code, and takes the fork
down if it is killed. The two have different PIDs and command lines.

The demo tests, the wheel tests, submitted jobs and one launch of the training script use normal (cold) starts.
"""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path


@functools.cache
def warm(*modules: str) -> dict[str, str]:
    """Return the environment variables that enable warm starts. The server exits with this process.

    The server imports `modules` after the libraries.
    """
    address = f"{tempfile.mkdtemp(prefix='warm-')}/server"  # reachable from every network namespace
    server = subprocess.Popen(
        [sys.executable, "-m", "tests.warm.server", address, *modules],
        cwd=Path(__file__).parents[2],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    atexit.register(shutil.rmtree, Path(address).parent)
    atexit.register(server.kill)
    assert server.stdout is not None
    assert server.stdout.readline(), "the server of warm processes did not start"
    path = [str(Path(__file__).parent / "site"), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"PYTHONPATH": os.pathsep.join(path), "TESTS_WARM_SERVER": address}
