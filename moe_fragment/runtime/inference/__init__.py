"""Generation and other forward passes without gradients, of which each rank may run a different number."""
