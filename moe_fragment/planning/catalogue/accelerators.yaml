# Accelerator catalogue. Compute rates are dense (no 2:4 sparsity) TFLOP/s per device. Prices are the lowest and
# highest listed USD per device and hour. `lacks` lists dtypes without hardware support. `*_measured_tflops` is the
# maximum achievable matmul rate (MAMF), which plans prefer to the data sheet's. `as_of` dates the figures.
# Default source of rates: stas00/ml-engineering@744d01e (compute/accelerator, network).
accelerators:
  V100-SXM2-16:
    vendor: NVIDIA
    aliases: [v100]
    fp16_dense_tflops: 125
    fp16_measured_tflops: 88.9
    lacks: [bf16]
    memory: 16 GB
    memory_bandwidth: 0.9 TB/s
    node_all_to_all: 150 GB/s
    node_link: NVLink2
    usd_per_hour: [0.1381, 2.95]
    usd_per_hour_spot: 1.475
    source: >-
      stas00/ml-engineering@744d01e; 125 fp16 TFLOPS SXM2, hahnyuan/LLM-Viewer 112 fp16 (PCIe), 900
      GB/s; measured: gemm table by zzc0208; prices skypilot-catalog v8 verda 0.1381, lambda 8x 6.32
      (0.79), oci 2.95 / spot 1.475
    as_of: "2026-11"
    note: fp16 tensor cores only; bf16 matmuls were measured at 9.85 TFLOP/s (emulated)
  A100-SXM-40:
    vendor: NVIDIA
    aliases: [a100-40gb]
    bf16_dense_tflops: 312
    bf16_measured_tflops: 246
    memory: 40 GB
    memory_bandwidth: 1.555 TB/s
    node_all_to_all: 300 GB/s
    node_peer_to_peer: 300 GB/s
    node_link: NVLink3
    usd_per_hour: [3.05, 3.05]
    source: >-
      hahnyuan/LLM-Viewer (1555 GB/s); stas00/ml-engineering@744d01e; prices skypilot-catalog v8 oci
      BM.GPU4.8 24.4/8
    as_of: "2026-11"
  A100-SXM-80:
    vendor: NVIDIA
    aliases: [a100, a100-80gb]
    bf16_dense_tflops: 312
    bf16_measured_tflops: 271.2
    memory: 80 GB
    memory_bandwidth: 2.0 TB/s
    node_all_to_all: 300 GB/s
    node_peer_to_peer: 300 GB/s
    node_link: NVLink3
    usd_per_hour: [1.29, 4.0]
    usd_per_hour_spot: 0.4515
    source: >-
      stas00/ml-engineering@744d01e (2039 GB/s elsewhere); prices skypilot-catalog v8 verda 1.29/0.4515,
      oci 32/8
    as_of: "2026-11"
  A100-PCIe-80:
    vendor: NVIDIA
    bf16_dense_tflops: 312
    bf16_measured_tflops: 252.9
    memory: 80 GB
    memory_bandwidth: 1.94 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [1.39, 1.39]
    usd_per_hour_spot: 1.39
    source: >-
      stas00/ml-engineering@744d01e; prices skypilot-catalog v8 runpod
    as_of: "2026-11"
  H100-SXM-80:
    vendor: NVIDIA
    aliases: [h100, h100-80gb]
    bf16_dense_tflops: 989
    bf16_measured_tflops: 794.5
    fp8_dense_tflops: 1979
    memory: 80 GB
    memory_bandwidth: 3.35 TB/s
    node_all_to_all: 450 GB/s
    node_peer_to_peer: 450 GB/s
    node_link: NVLink4
    usd_per_hour: [2.29, 10.0]
    usd_per_hour_spot: 0.8015
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices skypilot-catalog v8 verda
      2.29/0.8015, nebius 2.95/1.25, oci 80/8
    as_of: "2026-11"
    note: tables that print 1979 include 2:4 sparsity
  H100-PCIe-80:
    vendor: NVIDIA
    bf16_dense_tflops: 756
    fp8_dense_tflops: 1513
    memory: 80 GB
    memory_bandwidth: 2.0 TB/s
    node_all_to_all: 63 GB/s
    node_peer_to_peer: 63 GB/s
    node_link: PCIe5 x16
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76
    as_of: "2026-11"
  H100-NVL:
    vendor: NVIDIA
    bf16_dense_tflops: 835
    memory: 94 GB
    node_link: NVLink bridge
    source: >-
      pytorch/torchtitan@b5bcd76 (835); memory gpuhunt constraints.py
    as_of: "2026-11"
  H800-SXM:
    vendor: NVIDIA
    bf16_dense_tflops: 989
    memory: 80 GB
    memory_bandwidth: 3.35 TB/s
    node_all_to_all: 200 GB/s
    node_peer_to_peer: 200 GB/s
    node_link: NVLink4 (cut to 400 GB/s duplex)
    usd_per_hour: [2.0, 2.0]
    source: >-
      citsjtu2020/LLM-Prof hardware_spec.md; prices DeepSeek assumes $2/H800-hour (deepseek-ai/open-
      infra-index)
    as_of: "2026-11"
  H200-SXM:
    vendor: NVIDIA
    bf16_dense_tflops: 989
    bf16_measured_tflops: 794.5
    fp8_dense_tflops: 1979
    memory: 141 GB
    memory_bandwidth: 4.8 TB/s
    node_all_to_all: 450 GB/s
    node_peer_to_peer: 450 GB/s
    node_link: NVLink4
    usd_per_hour: [3.39, 10.0]
    usd_per_hour_spot: 1.1865
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices skypilot-catalog v8 verda
      3.39/1.1865 (2x 2.373), nebius 3.50/1.45, oci 80/8
    as_of: "2026-11"
    note: measured rate taken from the H100, which has the same compute
  B200-SXM:
    vendor: NVIDIA
    bf16_dense_tflops: 2250
    bf16_measured_tflops: 1745
    fp8_dense_tflops: 4500
    memory: 180 GB
    memory_bandwidth: 8.0 TB/s
    node_all_to_all: 900 GB/s
    node_peer_to_peer: 900 GB/s
    node_link: NVLink5
    usd_per_hour: [4.89, 14.0]
    usd_per_hour_spot: 1.711
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices skypilot-catalog v8 verda
      4.89/1.712, nebius 44/8=5.50, oci 112/8
    as_of: "2026-11"
  GB200:
    vendor: NVIDIA
    bf16_dense_tflops: 2500
    bf16_measured_tflops: 1822
    fp8_dense_tflops: 5000
    memory: 186 GB
    memory_bandwidth: 8.0 TB/s
    node_all_to_all: 900 GB/s
    node_peer_to_peer: 900 GB/s
    node_link: NVLink5 (72-GPU domain)
    usd_per_hour: [16.0, 16.0]
    source: >-
      stas00/ml-engineering@744d01e; prices skypilot-catalog v8 oci 64/4
    as_of: "2026-11"
  L40S:
    vendor: NVIDIA
    bf16_dense_tflops: 362
    memory: 48 GB
    memory_bandwidth: 0.86 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [1.5484, 3.5]
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices skypilot-catalog v8 nebius
      1.5484-2.342, oci 14/4
    as_of: "2026-11"
  RTX-4090:
    vendor: NVIDIA
    bf16_dense_tflops: 165.2
    memory: 24 GB
    memory_bandwidth: 1.008 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16, no NVLink, no P2P by default
    usd_per_hour: [0.69, 0.74]
    source: >-
      1008 GB/s, 24 GB: Tile-AI arch file; many tables print 330 (fp16 acc); prices runpod catalog
      quoted by SkyPilot (0.74) and on 2026-06-24 (0.690)
    as_of: "2026-11"
    note: not verified against a data sheet; tables that print 330 accumulate in fp16
  MI250X:
    vendor: AMD
    bf16_dense_tflops: 383
    memory: 128 GB
    memory_bandwidth: 3.28 TB/s
    node_all_to_all: 350 GB/s
    node_peer_to_peer: 50 GB/s
    node_link: XGMI
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76 gives 191.5 per GCD
    as_of: "2026-11"
    note: one module is two devices of half this rate (191.5) each
  MI300X:
    vendor: AMD
    bf16_dense_tflops: 1300
    bf16_measured_tflops: 668.4
    fp8_dense_tflops: 2610
    memory: 192 GB
    memory_bandwidth: 5.3 TB/s
    node_all_to_all: 448 GB/s
    node_peer_to_peer: 64 GB/s
    node_link: XGMI
    usd_per_hour: [6.0, 6.0]
    source: >-
      stas00/ml-engineering@744d01e; prices skypilot-catalog v8 oci 48/8
    as_of: "2026-11"
    note: measured 51 % of the data sheet; one peer-to-peer link carries 64 GB/s
  MI325X:
    vendor: AMD
    bf16_dense_tflops: 1300
    bf16_measured_tflops: 784.9
    fp8_dense_tflops: 2610
    memory: 256 GB
    memory_bandwidth: 6.0 TB/s
    node_all_to_all: 448 GB/s
    node_peer_to_peer: 64 GB/s
    node_link: XGMI
    source: >-
      stas00/ml-engineering@744d01e
    as_of: "2026-11"
  MI355X:
    vendor: AMD
    bf16_dense_tflops: 2500
    bf16_measured_tflops: 1565
    fp8_dense_tflops: 5000
    memory: 288 GB
    memory_bandwidth: 8.0 TB/s
    node_all_to_all: 535.5 GB/s
    node_peer_to_peer: 76.5 GB/s
    node_link: XGMI
    usd_per_hour: [8.6, 8.6]
    source: >-
      stas00/ml-engineering@744d01e; prices skypilot-catalog v8 oci 68.8/8
    as_of: "2026-11"
    note: the source lists 2300 as well
  Gaudi2:
    vendor: Intel
    bf16_dense_tflops: 432
    bf16_measured_tflops: 418.7
    fp8_dense_tflops: 865
    memory: 96 GB
    memory_bandwidth: 2.46 TB/s
    node_all_to_all: 300 GB/s
    node_peer_to_peer: 300 GB/s
    node_link: RoCE 24x100G
    source: >-
      stas00/ml-engineering@744d01e
    as_of: "2026-11"
  Gaudi3:
    vendor: Intel
    bf16_dense_tflops: 1677
    bf16_measured_tflops: 1243
    fp8_dense_tflops: 1677
    memory: 128 GB
    memory_bandwidth: 3.7 TB/s
    node_all_to_all: 600 GB/s
    node_peer_to_peer: 600 GB/s
    node_link: RoCE 24x200G
    source: >-
      stas00/ml-engineering@744d01e
    as_of: "2026-11"
  TPU-v4:
    vendor: Google
    bf16_dense_tflops: 275
    memory: 32 GB
    memory_bandwidth: 1.2 TB/s
    node_link: ICI
    usd_per_hour: [3.22, 3.22]
    usd_per_hour_spot: 3.686
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices dstackai/gpuhunt
    as_of: "2026-11"
    note: the listed spot price exceeds the on-demand price
  TPU-v5e:
    vendor: Google
    bf16_dense_tflops: 197
    memory: 16 GB
    memory_bandwidth: 0.82 TB/s
    node_link: ICI
    usd_per_hour: [1.2, 1.56]
    usd_per_hour_spot: 0.51
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices gpuhunt tpu_pricing.json
    as_of: "2026-11"
  TPU-v5p:
    vendor: Google
    bf16_dense_tflops: 459
    memory: 95 GB
    memory_bandwidth: 2.76 TB/s
    node_link: ICI
    usd_per_hour: [4.2, 4.2]
    usd_per_hour_spot: 2.1
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices gpuhunt tpu_pricing.json
    as_of: "2026-11"
  TPU-v6e:
    vendor: Google
    bf16_dense_tflops: 918
    memory: 32 GB
    node_link: ICI
    usd_per_hour: [2.7, 3.24]
    usd_per_hour_spot: 1.89
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; 32 GB gpuhunt gcp.py; prices gpuhunt
      tpu_pricing.json
    as_of: "2026-11"
