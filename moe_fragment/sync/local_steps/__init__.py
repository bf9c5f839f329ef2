"""Local SGD, DiLoCo and gossip: clusters average their weights in outer steps. Start reading at `strategy.py`."""
