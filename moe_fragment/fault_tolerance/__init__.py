"""Resumes runs, lets clusters join or leave, and moves a failed cluster's experts to other clusters.

`Resume` starts a fleet. `Rejoin` adds a cluster to a fleet that is already training. A cluster gets its training state
in one of two ways:

* From a checkpoint, while the fleet waits (`restore.py`). Both `Resume` and `Rejoin` use this. If the checkpoint is
  missing, other clusters rebuild it (`peer_restore.py`), so this works even after a disk is lost. All clusters then
  vote on whether loading succeeded.
* From the running clusters, while they keep training. The sync strategy's `CatchUp` does that, if it has global
  weights. The joining cluster still needs a checkpoint of its own experts.
"""
