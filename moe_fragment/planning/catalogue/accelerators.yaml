# Accelerator catalogue. Compute rates are dense (no 2:4 sparsity) TFLOP/s per device. Prices are the lowest and
# highest listed USD per device and hour. `lacks` lists dtypes without hardware support. `*_measured_tflops` is the
# maximum achievable matmul rate (MAMF), which plans prefer to the data sheet's. `as_of` dates the figures.
# Default source of rates: stas00/ml-engineering@744d01e (compute/accelerator, network). `fp64_tflops` is the matrix
# rate in the vendor's data sheet, and is omitted for devices without fast fp64 units.
#
# `memory` of a GPU is the capacity that CUDA or ROCm reports, not the advertised size: an "80 GB" H100 has 85.0e9 bytes,
# and a "24 GB" L4 has 23.7e9. It varies with the driver by about 1 %. By default, it is the lowest `total_memory` that
# we found in public logs of `torch.cuda.get_device_properties`. "smi" marks the total of nvidia-smi less 1.5 %, which
# the driver reserves. "vast" is catalogs/v8/vast/vms.csv of skypilot-org/skypilot-catalog@680a69b, and "runpod" is
# costs/runpod.md of carsonpo/gpus.
accelerators:
  V100-SXM2-16:
    vendor: NVIDIA
    aliases: [v100, v100-16gb, v100-sxm2]
    fp16_dense_tflops: 125
    fp16_measured_tflops: 88.9
    fp64_tflops: 7.8
    lacks: [bf16]
    memory: 16130 MiB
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
  V100-SXM2-32:
    vendor: NVIDIA
    aliases: [v100-32gb]
    fp16_dense_tflops: 125
    fp16_measured_tflops: 88.9
    fp64_tflops: 7.8
    lacks: [bf16]
    memory: 32276 MiB
    memory_bandwidth: 0.9 TB/s
    node_all_to_all: 150 GB/s
    node_peer_to_peer: 150 GB/s
    node_link: NVLink2
    source: >-
      rates of the V100-SXM2-16; memory is the advertised GiB less 1.5 %
    as_of: "2026-11"
  T4:
    vendor: NVIDIA
    fp16_dense_tflops: 65
    lacks: [bf16]
    memory: 14930 MiB
    memory_bandwidth: 0.3 TB/s
    node_all_to_all: 15.75 GB/s
    node_peer_to_peer: 15.75 GB/s
    node_link: PCIe3 x16
    source: >-
      rate Lightning-AI/pytorch-lightning@7f0c343; bandwidth gmasse/gpu-specs@578a5d7
    as_of: "2026-11"
  A10:
    vendor: NVIDIA
    bf16_dense_tflops: 125
    memory: 22587 MiB
    memory_bandwidth: 0.6 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    source: >-
      gmasse/gpu-specs@578a5d7; memory assumed to be the A10G's
    as_of: "2026-11"
  A10G:
    vendor: NVIDIA
    bf16_dense_tflops: 71
    memory: 22587 MiB
    memory_bandwidth: 0.6 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    source: >-
      bandwidth carsonpo/gpus@117fecc
    as_of: "2026-11"
    note: rate assumed to be the RTX-3090's; it is lower than the A10's
  A40:
    vendor: NVIDIA
    bf16_dense_tflops: 149.7
    memory: 45416 MiB
    memory_bandwidth: 0.696 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.4, 0.67]
    source: >-
      karpathy/nanochat@92d63d4; prices runpod 0.40, vast 0.67
    as_of: "2026-11"
  A100-SXM-40:
    vendor: NVIDIA
    aliases: [a100-40gb, a100-sxm4-40gb]
    bf16_dense_tflops: 312
    bf16_measured_tflops: 246
    fp64_tflops: 19.5
    memory: 40326 MiB
    memory_bandwidth: 1.555 TB/s
    node_all_to_all: 300 GB/s
    node_peer_to_peer: 300 GB/s
    node_link: NVLink3
    usd_per_hour: [3.05, 3.05]
    source: >-
      hahnyuan/LLM-Viewer (1555 GB/s); stas00/ml-engineering@744d01e; prices skypilot-catalog v8 oci BM.GPU4.8
      24.4/8; memory as reported by the PCIe card
    as_of: "2026-11"
  A100-SXM-80:
    vendor: NVIDIA
    aliases: [a100, a100-80gb, a100-sxm4, a100-sxm4-80gb]
    bf16_dense_tflops: 312
    bf16_measured_tflops: 271.2
    fp64_tflops: 19.5
    memory: 81221 MiB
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
    fp64_tflops: 19.5
    memory: 80691 MiB
    memory_bandwidth: 1.94 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [1.39, 1.39]
    usd_per_hour_spot: 1.39
    source: >-
      stas00/ml-engineering@744d01e; prices skypilot-catalog v8 runpod; memory smi (vast)
    as_of: "2026-11"
  H100-SXM-80:
    vendor: NVIDIA
    aliases: [h100, h100-80gb]
    bf16_dense_tflops: 989
    bf16_measured_tflops: 794.5
    fp8_dense_tflops: 1979
    fp64_tflops: 67
    memory: 81079 MiB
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
    fp64_tflops: 51
    memory: 81079 MiB
    memory_bandwidth: 2.0 TB/s
    node_all_to_all: 63 GB/s
    node_peer_to_peer: 63 GB/s
    node_link: PCIe5 x16
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; memory assumed to be the H100-SXM-80's
    as_of: "2026-11"
  H100-NVL:
    vendor: NVIDIA
    bf16_dense_tflops: 835
    fp64_tflops: 60
    memory: 94392 MiB
    node_link: NVLink bridge
    source: >-
      pytorch/torchtitan@b5bcd76 (835); memory smi (vast)
    as_of: "2026-11"
  H800-SXM:
    vendor: NVIDIA
    bf16_dense_tflops: 989
    memory: 81079 MiB
    memory_bandwidth: 3.35 TB/s
    node_all_to_all: 200 GB/s
    node_peer_to_peer: 200 GB/s
    node_link: NVLink4 (cut to 400 GB/s duplex)
    usd_per_hour: [2.0, 2.0]
    source: >-
      citsjtu2020/LLM-Prof hardware_spec.md; prices DeepSeek assumes $2/H800-hour
      (deepseek-ai/open-infra-index); memory assumed to be the H100-SXM-80's
    as_of: "2026-11"
  H20:
    vendor: NVIDIA
    bf16_dense_tflops: 148
    memory: 97285 MiB
    memory_bandwidth: 4.0 TB/s
    node_all_to_all: 450 GB/s
    node_peer_to_peer: 450 GB/s
    node_link: NVLink4
    source: >-
      rate huggingface/huggingface.js@fe42e68; bandwidth and link from public copies of the data sheet
    as_of: "2026-11"
  H200-SXM:
    vendor: NVIDIA
    bf16_dense_tflops: 989
    bf16_measured_tflops: 794.5
    fp8_dense_tflops: 1979
    fp64_tflops: 67
    memory: 143156 MiB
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
  GH200:
    vendor: NVIDIA
    bf16_dense_tflops: 989
    bf16_measured_tflops: 828.6
    fp8_dense_tflops: 1979
    fp64_tflops: 67
    memory: 96829 MiB
    memory_bandwidth: 4.0 TB/s
    source: >-
      stas00/ml-engineering@744d01e; memory is the advertised GiB less 1.5 %
    as_of: "2026-11"
    note: the 96 GB model; the rate was measured on the 141 GB model
  B200-SXM:
    vendor: NVIDIA
    bf16_dense_tflops: 2250
    bf16_measured_tflops: 1745
    fp8_dense_tflops: 4500
    fp64_tflops: 37
    memory: 182631 MiB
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
  B300-SXM:
    vendor: NVIDIA
    bf16_dense_tflops: 2250
    bf16_measured_tflops: 1769
    fp8_dense_tflops: 4500
    memory: 270914 MiB
    memory_bandwidth: 8.0 TB/s
    node_all_to_all: 900 GB/s
    node_peer_to_peer: 900 GB/s
    node_link: NVLink5
    source: >-
      stas00/ml-engineering@744d01e; memory smi (ai-dynamo/aiconfigurator@095f58a)
    as_of: "2026-11"
  GB200:
    vendor: NVIDIA
    bf16_dense_tflops: 2500
    bf16_measured_tflops: 1822
    fp8_dense_tflops: 5000
    fp64_tflops: 40
    memory: 186628 MiB
    memory_bandwidth: 8.0 TB/s
    node_all_to_all: 900 GB/s
    node_peer_to_peer: 900 GB/s
    node_link: NVLink5 (72-GPU domain)
    usd_per_hour: [16.0, 16.0]
    source: >-
      stas00/ml-engineering@744d01e; prices skypilot-catalog v8 oci 64/4; memory smi
      (ai-dynamo/aiconfigurator@095f58a)
    as_of: "2026-11"
  L4:
    vendor: NVIDIA
    bf16_dense_tflops: 121
    fp8_dense_tflops: 242
    memory: 22558 MiB
    memory_bandwidth: 0.3 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.43, 0.43]
    source: >-
      gmasse/gpu-specs@578a5d7; memory 22.03 GiB in ArcInstitute/evo2#190; price runpod
    as_of: "2026-11"
  L40:
    vendor: NVIDIA
    bf16_dense_tflops: 181
    memory: 45465 MiB
    memory_bandwidth: 0.864 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.99, 0.99]
    source: >-
      rate Lightning-AI/pytorch-lightning@7f0c343; bandwidth carsonpo/gpus@117fecc; memory 44.40 GiB in
      QwenLM/Qwen3-VL#2097; price runpod
    as_of: "2026-11"
  L40S:
    vendor: NVIDIA
    bf16_dense_tflops: 362
    memory: 45486 MiB
    memory_bandwidth: 0.86 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [1.5484, 3.5]
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76; prices skypilot-catalog v8 nebius
      1.5484-2.342, oci 14/4; memory 44.42 GiB in stepfun-ai/Step-Video-T2V#8
    as_of: "2026-11"
  RTX-A4000:
    vendor: NVIDIA
    aliases: [a4000]
    bf16_dense_tflops: 76.7
    memory: 16138 MiB
    memory_bandwidth: 0.448 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.29, 0.29]
    source: >-
      rate taken as four times the fp32 rate of huggingface/huggingface.js@fe42e68, as on the A40; bandwidth
      carsonpo/gpus@117fecc; memory is the advertised GiB less 1.5 %; price runpod
    as_of: "2026-11"
  RTX-A5000:
    vendor: NVIDIA
    aliases: [a5000]
    bf16_dense_tflops: 111.1
    memory: 24114 MiB
    memory_bandwidth: 0.768 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.2, 0.26]
    source: >-
      rate taken as four times the fp32 rate of huggingface/huggingface.js@fe42e68, as on the A40; bandwidth
      carsonpo/gpus@117fecc; prices vast 0.20, runpod 0.26
    as_of: "2026-11"
  RTX-A6000:
    vendor: NVIDIA
    aliases: [a6000]
    bf16_dense_tflops: 154.8
    memory: 48676 MiB
    memory_bandwidth: 0.768 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.43, 0.49]
    source: >-
      rate taken as four times the fp32 rate of huggingface/huggingface.js@fe42e68, as on the A40; bandwidth
      carsonpo/gpus@117fecc; prices vast 0.43, runpod 0.49
    as_of: "2026-11"
  RTX-6000-Ada:
    vendor: NVIDIA
    aliases: [6000-ada]
    bf16_dense_tflops: 364
    memory: 48622 MiB
    memory_bandwidth: 0.96 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.53, 0.77]
    source: >-
      rate taken as four times the fp32 rate of huggingface/huggingface.js@fe42e68, as on the L40S; bandwidth
      carsonpo/gpus@117fecc; prices vast 0.53, runpod 0.77
    as_of: "2026-11"
  RTX-PRO-6000:
    vendor: NVIDIA
    aliases: [pro-6000]
    bf16_dense_tflops: 467.8
    memory: 96418 MiB
    memory_bandwidth: 1.792 TB/s
    node_all_to_all: 63 GB/s
    node_peer_to_peer: 63 GB/s
    node_link: PCIe5 x16
    usd_per_hour: [1.13, 1.13]
    source: >-
      ai-dynamo/aiconfigurator@095f58a; memory smi (vast); price vast
    as_of: "2026-11"
    note: the rate of the server edition; the workstation edition has a higher clock
  RTX-3090:
    vendor: NVIDIA
    aliases: ["3090"]
    bf16_dense_tflops: 71
    memory: 24259 MiB
    memory_bandwidth: 0.936 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    usd_per_hour: [0.19, 0.43]
    source: >-
      karpathy/nanochat@92d63d4; prices vast 0.19, runpod 0.43
    as_of: "2026-11"
  RTX-3090-Ti:
    vendor: NVIDIA
    aliases: [3090-ti]
    bf16_dense_tflops: 80
    memory: 24259 MiB
    memory_bandwidth: 1.008 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    source: >-
      rate karpathy/llm.c@f1e2ace; bandwidth carsonpo/gpus@117fecc; memory assumed to be the RTX-3090's
    as_of: "2026-11"
  RTX-4080:
    vendor: NVIDIA
    aliases: ["4080"]
    bf16_dense_tflops: 97.5
    memory: 16138 MiB
    memory_bandwidth: 0.717 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    source: >-
      rate karpathy/llm.c@f1e2ace; bandwidth from public copies of the data sheet; memory is the advertised
      GiB less 1.5 %
    as_of: "2026-11"
  RTX-4090:
    vendor: NVIDIA
    aliases: ["4090"]
    bf16_dense_tflops: 165.2
    memory: 24248 MiB
    memory_bandwidth: 1.008 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16, no NVLink, no P2P by default
    usd_per_hour: [0.69, 0.74]
    source: >-
      1008 GB/s: Tile-AI arch file; many tables print 330 (fp16 acc); prices runpod catalog quoted by SkyPilot
      (0.74) and on 2026-06-24 (0.690); memory 23.68 GiB in zai-org/CogVideo#36
    as_of: "2026-11"
    note: not verified against a data sheet; tables that print 330 accumulate in fp16
  RTX-5090:
    vendor: NVIDIA
    aliases: ["5090"]
    bf16_dense_tflops: 209.5
    memory: 32117 MiB
    memory_bandwidth: 1.79 TB/s
    node_all_to_all: 63 GB/s
    node_peer_to_peer: 63 GB/s
    node_link: PCIe5 x16
    usd_per_hour: [0.38, 0.89]
    source: >-
      karpathy/nanochat@92d63d4; memory smi (vast); prices vast 0.38, runpod 0.89
    as_of: "2026-11"
  RX-7900-XT:
    vendor: AMD
    aliases: [7900-xt]
    bf16_dense_tflops: 103
    memory: 20464 MiB
    memory_bandwidth: 0.8 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    source: >-
      rate and bandwidth from public copies of the data sheet
    as_of: "2026-11"
  RX-7900-XTX:
    vendor: AMD
    aliases: [7900-xtx]
    bf16_dense_tflops: 122.8
    memory: 24560 MiB
    memory_bandwidth: 0.96 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    source: >-
      rate huggingface/huggingface.js@fe42e68; bandwidth from public copies of the data sheet
    as_of: "2026-11"
  MI210:
    vendor: AMD
    bf16_dense_tflops: 181
    fp64_tflops: 45.3
    memory: 65520 MiB
    memory_bandwidth: 1.64 TB/s
    node_all_to_all: 31 GB/s
    node_peer_to_peer: 31 GB/s
    node_link: PCIe4 x16
    source: >-
      rate huggingface/huggingface.js@fe42e68; memory and bandwidth assumed to be those of one MI250X device
    as_of: "2026-11"
  MI250X:
    vendor: AMD
    bf16_dense_tflops: 191.5
    fp64_tflops: 47.9
    memory: 65520 MiB
    memory_bandwidth: 1.64 TB/s
    node_all_to_all: 175 GB/s
    node_peer_to_peer: 50 GB/s
    node_link: XGMI
    source: >-
      stas00/ml-engineering@744d01e; pytorch/torchtitan@b5bcd76 gives 191.5 per GCD
    as_of: "2026-11"
    note: one device, which is half of a module; count two per module
  MI300X:
    vendor: AMD
    bf16_dense_tflops: 1300
    bf16_measured_tflops: 668.4
    fp8_dense_tflops: 2610
    fp64_tflops: 163.4
    memory: 196592 MiB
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
    fp64_tflops: 163.4
    memory: 262128 MiB
    memory_bandwidth: 6.0 TB/s
    node_all_to_all: 448 GB/s
    node_peer_to_peer: 64 GB/s
    node_link: XGMI
    source: >-
      stas00/ml-engineering@744d01e; memory is the advertised GiB less 16 MiB, as on the MI300X
    as_of: "2026-11"
  MI355X:
    vendor: AMD
    bf16_dense_tflops: 2500
    bf16_measured_tflops: 1565
    fp8_dense_tflops: 5000
    fp64_tflops: 78.6
    memory: 294896 MiB
    memory_bandwidth: 8.0 TB/s
    node_all_to_all: 535.5 GB/s
    node_peer_to_peer: 76.5 GB/s
    node_link: XGMI
    usd_per_hour: [8.6, 8.6]
    source: >-
      stas00/ml-engineering@744d01e; prices skypilot-catalog v8 oci 68.8/8; memory is the advertised GiB less
      16 MiB, as on the MI300X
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
