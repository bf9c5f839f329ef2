# Two clusters on this machine, with pinned experts and a gradient all-reduce in every step:
#   moe-fragment launch recipes/examples/fleet.yaml --script recipes/examples/pytorch_loop.py
# Each *_single.py is the same script for one cluster, without moe_fragment.
name: example
topology: two-local
placement: {policy: even}
train: {checkpoint_every: 20}
