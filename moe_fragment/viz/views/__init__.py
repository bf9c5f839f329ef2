"""Interactive notebook widgets for runs and plans, with one module per view."""
