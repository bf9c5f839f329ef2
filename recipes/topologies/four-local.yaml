# Four clusters of one process each on this machine, all equally far from each other.
clusters:
  - {name: alpha, processes: 1}
  - {name: beta, processes: 1}
  - {name: gamma, processes: 1}
  - {name: delta, processes: 1}
links:
  - {between: [alpha, beta], bandwidth: 500 Mbit/s, rtt: 20 ms}
  - {between: [alpha, gamma], bandwidth: 500 Mbit/s, rtt: 20 ms}
  - {between: [alpha, delta], bandwidth: 500 Mbit/s, rtt: 20 ms}
  - {between: [beta, gamma], bandwidth: 500 Mbit/s, rtt: 20 ms}
  - {between: [beta, delta], bandwidth: 500 Mbit/s, rtt: 20 ms}
  - {between: [gamma, delta], bandwidth: 500 Mbit/s, rtt: 20 ms}
