"""Run a command whose Python processes see the simulated accelerator."""

import argparse
import os

from tests.simulated_accelerator.activation import DEFAULT_MEMORY_BYTES, environment
from tests.simulated_accelerator.native import unavailable_reason

parser = argparse.ArgumentParser(prog="python -m tests.simulated_accelerator", description=__doc__)
parser.add_argument("--memory-bytes", type=float, default=DEFAULT_MEMORY_BYTES, help="memory of each device")
parser.add_argument("command")
parser.add_argument("arguments", nargs=argparse.REMAINDER)
options = parser.parse_args()
if reason := unavailable_reason():
    parser.error(reason)
variables = os.environ | environment(options.memory_bytes, cold=True)
os.execvpe(options.command, [options.command, *options.arguments], variables)
