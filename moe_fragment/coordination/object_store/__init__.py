"""Socket-like connections through a shared bucket or directory, for clusters that cannot accept TCP connections."""

from moe_fragment.coordination.object_store.client import StoreClient, open_store
from moe_fragment.coordination.object_store.endpoint import StoreEndpoint
from moe_fragment.coordination.object_store.store import StoreError, is_store

__all__ = ["StoreClient", "StoreEndpoint", "StoreError", "is_store", "open_store"]
