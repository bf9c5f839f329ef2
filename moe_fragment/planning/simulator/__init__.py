"""Discrete-event simulation of a fleet's steps: FIFO links, exchanges per layer, pipelines, syncs, failures.

Clocks are vectors over clusters, because ranks of a cluster go alike and clusters meet in every exchange; an event is
an exchange of all clusters. Thousands of accelerators cost no more than eight.
"""

from moe_fragment.planning.simulator.failures import Absence, SimulatedRounds, replay, simulate
from moe_fragment.planning.simulator.predict import Prediction, predict

__all__ = ["Absence", "Prediction", "SimulatedRounds", "predict", "replay", "simulate"]
