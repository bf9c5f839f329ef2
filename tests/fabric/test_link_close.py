"""A link can be closed while another thread sends on it, as happens when a cluster is lost."""

import contextlib
import socket
import threading

from moe_fragment.fabric.link import Link, LinkError
from moe_fragment.fabric.wire import CLOSE, Frame


def test_close_and_a_sending_thread_do_not_drain_the_same_bytes():
    def send():
        with contextlib.suppress(LinkError):
            link.write()

    sender = threading.Thread(target=send)

    class Preempted(socket.socket):
        def sendmsg(self, buffers):
            count = super().sendmsg(buffers)
            if sender.ident is None:
                sender.start()
                sender.join(0.2)  # It should have to wait for this call.
            return count

    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = Preempted()
        connection.connect(server.getsockname())
        peer, _ = server.accept()
    link = Link(connection, "bob")
    link.close("gone")
    sender.join()
    with peer, peer.makefile("rb") as received:
        assert received.read() == Frame(0, 0, CLOSE, 4).encode() + b"gone"
