# Two clusters of two processes each, on this machine, connected by two rails.
clusters:
  - {name: alpha, processes: 2}
  - {name: beta, processes: 2}
links:
  - between: [alpha, beta]
    bandwidth: 200 Mbit/s # each way
    rtt: 20 ms
