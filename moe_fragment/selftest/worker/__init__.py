"""The parts of `doctor --gpu-test` that need torch. They run in child processes."""
