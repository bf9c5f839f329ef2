"""Tests the order of background transfers, without links."""

import threading
from contextlib import closing

import torch

from moe_fragment.fabric.transfer import WaitClock
from moe_fragment.fabric.transfer_queue import TransferQueue
from tests.patience import scale_timeout


def test_token_transfers_overlap_and_other_jobs_wait_for_them() -> None:
    events = []
    arrived = threading.Event()

    def phases(rows, _copy):
        yield lambda: events.append(f"send {len(rows)}")
        assert arrived.wait(scale_timeout(10))
        events.append(f"receive {len(rows)}")
        return len(rows)

    with closing(TransferQueue(WaitClock())) as queue:
        transfers = [
            queue.submit_two_phase(phases, torch.zeros(count, 1, dtype=torch.uint8)) for count in (1, 2)
        ]
        queue.all_sent().result()
        job = queue.submit(events.copy)
        arrived.set()
        assert job.wait() == ["send 1", "send 2", "receive 1", "receive 2"]
        assert [transfer.wait() for transfer in transfers] == [1, 2]
