"""The back end for models that are sharded inside each cluster with FSDP2 (`fully_shard`)."""
