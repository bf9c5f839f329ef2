"""Resumes runs, lets clusters join or leave, and moves a failed cluster's experts to other clusters.

`Resume` starts a fleet. `Rejoin` adds a cluster to a fleet that is already training. A cluster gets its training state
in one of two ways:

* From a checkpoint, while the fleet waits (`restore.py`). Both `Resume` and `Rejoin` use this. If the checkpoint is
  missing, other clusters rebuild it (`peer_restore.py`), so this works even after a disk is lost. All clusters then
  vote on whether loading succeeded.
* From the running clusters, while they keep training (`catch_up.py`). The joining cluster still needs a checkpoint of
  its own experts.

The second way depends on how the trunk is synchronized:

* All-reduce: weights and optimizer moments change in every step, so they are sent as part of the training steps.
* DiLoCo: the global weights are constant between outer steps, so a background thread sends them.
* Asynchronous sync: every synchronization already broadcasts the global weights, so nothing more is sent.
* Gossip averaging and cross-cluster pipelines: there are no global weights, so only the first way is available.
"""
