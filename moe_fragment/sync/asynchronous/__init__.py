"""Local steps whose updates go to a parameter server. Start reading at `strategy.py` and `client.py`."""

from moe_fragment.sync.asynchronous.client import AsynchronousSync as AsynchronousSync  # its released path
