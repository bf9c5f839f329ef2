"""Resuming a run, rejoining a running fleet, failover of experts, and changes of the cluster list.

`Resume` starts a fleet, and `Rejoin` adds a cluster to one that is training. State reaches a cluster on two paths:

* Restore (`restore.py`) is shared by both. Peers rebuild any missing checkpoint (`peer_restore.py`), the cluster loads
  it, and all clusters vote on the result. This works in every case, including a lost disk, but the fleet waits.
* Live catch-up (`catch_up.py`) lets the fleet keep training. It requires the newcomer's own checkpoint for its experts.

`CatchUp` has three implementations because the state to copy changes at different times. Under all-reduce, weights and
moments change in every step, so they are sent inside steps. Under DiLoCo, global weights are constant between outer
steps, so a thread streams them. Asynchronous sync already broadcasts them at each rendezvous, so nothing more is sent.
Gossip averaging and cross-cluster pipelines have no global weights, so they always restore.
"""
