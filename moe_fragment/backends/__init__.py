"""Training back ends: forward, backward and the optimizer step inside one cluster."""
