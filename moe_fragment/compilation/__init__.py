"""Compiles the pure functions between a model's matmuls with `torch.compile`, and checks them against eager mode."""
