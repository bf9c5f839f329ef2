"""Builds one rank's part of a model for `FleetManager.build`, in scripts and recipes alike."""
