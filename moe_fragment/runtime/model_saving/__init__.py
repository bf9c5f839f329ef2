"""`FleetManager.save_model`: collects the trained weights on one cluster, which exports them."""
