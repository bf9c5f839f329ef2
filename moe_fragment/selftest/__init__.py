"""`moe-fragment doctor --gpu-test`: train on this host's devices, and check the results.

Every check runs in child processes, so that a crash or a hang ends only that check. Only `worker` imports torch.
"""
