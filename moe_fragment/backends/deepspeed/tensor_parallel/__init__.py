"""Tensor parallelism inside a cluster, with the column- and row-parallel layers of DeepSpeed's AutoTP.

The layers are installed before `deepspeed.initialize`, which does not see `autotp_size`. It would shard optimizer state
over data-parallel ranks only, and so repeat that of the experts and embeddings on every rank of a tensor-parallel
group. Here ZeRO shards all unsplit parameters over the whole cluster, and `SplitWeights` trains the split ones.
"""
