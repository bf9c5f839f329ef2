# Two clusters on this machine. Each holds all experts, and they synchronize every 5 steps with DiLoCo:
#   moe-fragment launch recipes/examples/fleet-diloco.yaml --script recipes/examples/sft_trainer.py
name: example-diloco
topology: two-local
placement: {policy: replicated}
experts: {exchange: local} # if you pin the experts, use replicas: local would mask those of other clusters
sync: {strategy: diloco, every: 5, outer: {auto_scale: true}}
