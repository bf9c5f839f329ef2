"""Launching clusters on other hosts through ssh or Slurm."""
