"""Connections through a store that all clusters reach, a bucket or a directory, where none of them may listen."""

from moe_fragment.coordination.object_store.client import Depot
from moe_fragment.coordination.object_store.endpoint import Office
from moe_fragment.coordination.object_store.store import StoreError, is_store, open_store

__all__ = ["Depot", "Office", "StoreError", "is_store", "open_store"]
