# Two data centers with different GPU generations, connected by 40 km of dark fiber. Try:
#   moe-fragment plan --model DeepSeek-V3 --topology recipes/topologies/metro.yaml --sequence-length 4096 --batch 2048
clusters:
  - name: north
    processes: 128
    ranks_per_node: 8
    accelerator: h100
    bandwidth: 400 Gbit/s # between two ranks, each way
    network: distance_aware
    latency: {rtt: 12 us}
    usd_per_hour: 2.2
    interruptions_per_hour: 0.02
    recovery: 10 min
  - name: south
    processes: 64
    ranks_per_node: 8
    accelerator: b200
    bandwidth: 400 Gbit/s
    network: distance_aware
    latency: {rtt: 12 us}
    usd_per_hour: 4.2
    interruptions_per_hour: 0.02
    recovery: 10 min
links:
  - between: [north, south]
    bandwidth: 6.4 Tbit/s # 16 wavelengths of 400 Gbit/s, each way
    network: distance_aware
    distance: 40 km # 5 us per km of fibre, one way
rails: 64 # each is a TCP stream of its own, and a stream carries a window per round trip
