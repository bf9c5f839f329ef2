# A university's own machines, and spot instances on another continent. Try:
#   moe-fragment plan --model DeepSeek-V2-Lite --topology recipes/topologies/campus-and-spot.yaml --sequence-length 4096 --batch 512
clusters:
  - name: campus
    processes: 16
    ranks_per_node: 8
    accelerator: a100-sxm-80
    bandwidth: 200 Gbit/s # between two ranks, each way
    network: distance_aware
    latency: {rtt: 20 us}
    usd_per_hour: 0.9 # power, cooling, and the price over five years
    interruptions_per_hour: 0.005
    recovery: 30 min
  - name: spot
    processes: 8
    ranks_per_node: 8
    accelerator: h100-sxm-80
    bandwidth: 400 Gbit/s
    network: ethernet
    latency: {rtt: 20 us}
    usd_per_hour: 1.6
    interruptions_per_hour: 0.2 # reclaimed every five hours
    recovery: 10 min
  - name: basement
    processes: 8
    ranks_per_node: 4
    accelerator: v100
    memory: 32 GB
    bandwidth: 10 Gbit/s
    network: ethernet
    latency: {rtt: 60 us}
    usd_per_hour: 0.3
links:
  - between: [campus, spot]
    bandwidth: 600 Mbit/s # what the university lets through
    rtt: 105 ms
    jitter: 8 ms
    loss: 0.01 %
    usd_per_gb: 0.09
  - between: [spot, basement]
    bandwidth: 600 Mbit/s
    rtt: 105 ms
    jitter: 8 ms
    loss: 0.01 %
  - between: [campus, basement]
    bandwidth: 10 Gbit/s
    rtt: 0.4 ms
rails: 8
