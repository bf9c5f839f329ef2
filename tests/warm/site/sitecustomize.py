"""Runs at Python startup and hands supported commands to the fork server of `tests.warm`."""

import os
import sys


def _command() -> list[str]:
    """Return the command line without interpreter options, or nothing if the server does not support it."""
    words = sys.orig_argv[1:]
    while words and words[0] in ("-u", "-B"):
        del words[0]
    if words[:1] == ["-m"] and len(words) > 1:
        known = words[1].partition(".")[0] in ("moe_fragment", "deepspeed", "ipykernel_launcher")
    else:
        known = bool(words) and os.path.basename(words[0]) in ("moe-fragment", "deepspeed")
    return words if known else []


def _proxy(words: list[str]) -> None:
    """Run the command on the fork server and exit with its status. Return if the server declines it."""
    import json
    import signal
    import socket

    with socket.socket(socket.AF_UNIX) as server:
        server.connect(os.environ["TESTS_WARM_SERVER"])
        request = json.dumps(
            {"words": words, "directory": os.getcwd(), "environment": dict(os.environ)}
        ).encode()
        namespaces = [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in ("net", "pid", "mnt")]
        socket.send_fds(server, [len(request).to_bytes(8, "big")], [0, 1, 2, *namespaces])
        for namespace in namespaces:
            os.close(namespace)
        server.sendall(request)
        answers = server.makefile()
        pid = int(answers.readline() or os._exit(1))  # the server has exited
        if not pid:
            return
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda number, _frame: os.kill(pid, number))
        code = int(answers.readline() or os._exit(1))
    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if "TESTS_WARM_SERVER" in os.environ and (_words := _command()):
    _proxy(_words)
