# Two clusters of one process each on this machine. A recipe can also name a shipped topology, such as two-by-two, or
# three-regions for an example with remote GPU clusters.
clusters:
  - name: alpha
    processes: 1 # on this machine; for a remote cluster, use hosts: [{host: alpha-1, slots: 8}] instead
    accelerator: cpu # the default, also on machines with GPUs; or h100, a100, ...: then every process needs a GPU
    # A guess, for plans and MFU; `moe-fragment profile` measures it. Known GPU types do not need it.
    measured: {as_of: 2026-12-21, matmul_tflops: 0.05}
  - name: beta
    processes: 1
    accelerator: cpu
    measured: {as_of: 2026-12-21, matmul_tflops: 0.05}
links:
  - between: [alpha, beta] # or from: alpha, to: beta where the two directions differ
    bandwidth: 500 Mbit/s # each way
    rtt: 20 ms
