"""A discrete-event simulator of training: link queues, expert exchanges, pipelines, syncs and failures.

All ranks of a cluster share one clock, so the cost of a simulation does not grow with the number of accelerators.
In array shapes, C is the number of clusters, and [C, C] is indexed by source and target.
"""

from moe_fragment.planning.simulator.failures import Absence, SimulatedRounds, replay, simulate
from moe_fragment.planning.simulator.predict import Prediction, predict

__all__ = ["Absence", "Prediction", "SimulatedRounds", "predict", "replay", "simulate"]
