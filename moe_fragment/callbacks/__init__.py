"""Ready-made callbacks, built on the public API of `FleetManager`."""
