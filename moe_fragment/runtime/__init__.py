"""The public training API: `FleetManager` and the distributed optimizer step."""
