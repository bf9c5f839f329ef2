# Link catalogue: published measurements and egress prices between regions. The values are only typical; measure
# your own links and record them in the topology. Rates apply from the first region to the second. `*_back` fields
# give the reverse direction and default to the forward value.
# single_stream: one TCP connection (iperf). many_streams: `streams` parallel connections.
# nccl: a 64 MB NCCL message through a VPN between virtual machines that are limited to 1.1 Gbit/s.
# usd_per_gb: egress price per 10^9 bytes over the provider's network.
links:
  aws-us-east-1-us-east-2:
    between: ["aws:us-east-1", "aws:us-east-2"]
    rtt: 15.4 ms
    nccl: 1.13 Gbit/s
    nccl_back: 1.12 Gbit/s
    usd_per_gb: 0.01
    source: &aws >-
      rtt: median of a year up to 2025-10, cloudping.co (oaustegard.github.io@a6d652c); nccl,
      many_streams: BinhangYuan/tc_cluster_setting@75581a5 results/p2p.md, 2022 (DT-FM,
      arXiv:2206.01288); prices: skyplane-project/skyplane@4602d9c aws_transfer_costs.csv
    as_of: "2025-10"
  aws-us-east-1-eu-west-1:
    between: ["aws:us-east-1", "aws:eu-west-1"]
    rtt: 69.6 ms
    nccl: 0.794 Gbit/s
    nccl_back: 1.05 Gbit/s
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
  aws-us-east-1-eu-central-1:
    between: ["aws:us-east-1", "aws:eu-central-1"]
    rtt: 92.8 ms
    nccl: 0.521 Gbit/s
    nccl_back: 1.02 Gbit/s
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
  aws-us-east-1-ap-northeast-1:
    between: ["aws:us-east-1", "aws:ap-northeast-1"]
    rtt: 149 ms
    nccl: 0.535 Gbit/s
    nccl_back: 0.524 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-us-east-1-ap-southeast-1:
    between: ["aws:us-east-1", "aws:ap-southeast-1"]
    rtt: 219 ms
    nccl: 0.358 Gbit/s
    nccl_back: 0.364 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-us-east-1-us-west-2:
    between: ["aws:us-east-1", "aws:us-west-2"]
    rtt: 64.1 ms
    nccl: 0.79 Gbit/s
    nccl_back: 1.15 Gbit/s
    many_streams: 4.56 Gbit/s
    streams: 32
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
    note: many_streams was measured in the first direction only
  aws-us-east-2-eu-west-1:
    between: ["aws:us-east-2", "aws:eu-west-1"]
    rtt: 80.3 ms
    nccl: 0.447 Gbit/s
    nccl_back: 1.14 Gbit/s
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
  aws-us-east-2-eu-central-1:
    between: ["aws:us-east-2", "aws:eu-central-1"]
    rtt: 104 ms
    nccl: 0.474 Gbit/s
    nccl_back: 0.799 Gbit/s
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
  aws-us-east-2-ap-northeast-1:
    between: ["aws:us-east-2", "aws:ap-northeast-1"]
    rtt: 135 ms
    nccl: 0.696 Gbit/s
    nccl_back: 0.694 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-us-east-2-ap-southeast-1:
    between: ["aws:us-east-2", "aws:ap-southeast-1"]
    rtt: 203 ms
    nccl: 0.447 Gbit/s
    nccl_back: 0.452 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-us-east-2-us-west-2:
    between: ["aws:us-east-2", "aws:us-west-2"]
    rtt: 50.9 ms
    nccl: 1.1 Gbit/s
    nccl_back: 1.07 Gbit/s
    many_streams: 4.52 Gbit/s
    streams: 32
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
    note: many_streams was measured in the first direction only
  aws-eu-west-1-eu-central-1:
    between: ["aws:eu-west-1", "aws:eu-central-1"]
    rtt: 27.1 ms
    nccl: 1.08 Gbit/s
    nccl_back: 1.1 Gbit/s
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
  aws-eu-west-1-ap-northeast-1:
    between: ["aws:eu-west-1", "aws:ap-northeast-1"]
    rtt: 201 ms
    nccl: 0.465 Gbit/s
    nccl_back: 0.46 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-eu-west-1-ap-southeast-1:
    between: ["aws:eu-west-1", "aws:ap-southeast-1"]
    rtt: 182 ms
    nccl: 0.492 Gbit/s
    nccl_back: 0.482 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-eu-west-1-us-west-2:
    between: ["aws:eu-west-1", "aws:us-west-2"]
    rtt: 118 ms
    nccl: 0.482 Gbit/s
    nccl_back: 0.726 Gbit/s
    many_streams: 2.85 Gbit/s
    streams: 32
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
    note: many_streams was measured in the first direction only
  aws-eu-central-1-ap-northeast-1:
    between: ["aws:eu-central-1", "aws:ap-northeast-1"]
    rtt: 227 ms
    nccl: 0.36 Gbit/s
    nccl_back: 0.212 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-eu-central-1-ap-southeast-1:
    between: ["aws:eu-central-1", "aws:ap-southeast-1"]
    rtt: 161 ms
    nccl: 0.535 Gbit/s
    nccl_back: 0.333 Gbit/s
    usd_per_gb: 0.02
    usd_per_gb_back: 0.09
    source: *aws
    as_of: "2025-10"
  aws-eu-central-1-us-west-2:
    between: ["aws:eu-central-1", "aws:us-west-2"]
    rtt: 142 ms
    nccl: 0.404 Gbit/s
    nccl_back: 0.339 Gbit/s
    many_streams: 2.4 Gbit/s
    streams: 32
    usd_per_gb: 0.02
    source: *aws
    as_of: "2025-10"
    note: many_streams was measured in the first direction only
  aws-ap-northeast-1-ap-southeast-1:
    between: ["aws:ap-northeast-1", "aws:ap-southeast-1"]
    rtt: 70.6 ms
    nccl: 1.05 Gbit/s
    nccl_back: 1.01 Gbit/s
    usd_per_gb: 0.09
    source: *aws
    as_of: "2025-10"
  aws-ap-northeast-1-us-west-2:
    between: ["aws:ap-northeast-1", "aws:us-west-2"]
    rtt: 98.3 ms
    nccl: 0.523 Gbit/s
    nccl_back: 0.861 Gbit/s
    many_streams: 3.71 Gbit/s
    streams: 32
    usd_per_gb: 0.09
    usd_per_gb_back: 0.02
    source: *aws
    as_of: "2025-10"
    note: many_streams was measured in the first direction only
  aws-ap-southeast-1-us-west-2:
    between: ["aws:ap-southeast-1", "aws:us-west-2"]
    rtt: 161 ms
    nccl: 0.341 Gbit/s
    nccl_back: 0.51 Gbit/s
    many_streams: 2.05 Gbit/s
    streams: 32
    usd_per_gb: 0.09
    usd_per_gb_back: 0.02
    source: *aws
    as_of: "2025-10"
    note: many_streams was measured in the first direction only
  aws-us-west-1-us-west-2:
    between: ["aws:us-west-1", "aws:us-west-2"]
    rtt: 21.9 ms
    usd_per_gb: 0.02
    source: &aws-rtt >-
      rtt: median of a year up to 2025-10, cloudping.co (oaustegard.github.io@a6d652c); prices:
      skyplane-project/skyplane@4602d9c aws_transfer_costs.csv
    as_of: "2025-10"
  aws-ca-central-1-us-east-1:
    between: ["aws:ca-central-1", "aws:us-east-1"]
    rtt: 16.3 ms
    usd_per_gb: 0.02
    source: *aws-rtt
    as_of: "2025-10"
  aws-ap-south-1-eu-central-1:
    between: ["aws:ap-south-1", "aws:eu-central-1"]
    rtt: 129 ms
    usd_per_gb: 0.086
    usd_per_gb_back: 0.02
    source: *aws-rtt
    as_of: "2025-10"
  aws-sa-east-1-us-east-1:
    between: ["aws:sa-east-1", "aws:us-east-1"]
    rtt: 115 ms
    usd_per_gb: 0.138
    usd_per_gb_back: 0.02
    source: *aws-rtt
    as_of: "2025-10"
  aws-eu-north-1-eu-central-1:
    between: ["aws:eu-north-1", "aws:eu-central-1"]
    rtt: 22.8 ms
    usd_per_gb: 0.02
    source: *aws-rtt
    as_of: "2025-10"
  gcp-us-europe:
    between: ["gcp:us", "gcp:europe"]
    rtt: 103 ms
    single_stream: 0.21 Gbit/s
    many_streams: 6.22 Gbit/s
    streams: 80
    source: &hivemind >-
      cirquit/hivemind-multi-cloud@654cc02 artifacts/networking/logs (arXiv:2306.03163), medians
    as_of: "2023-06"
    note: 5, 10, 20 and 40 streams moved 1.06, 2.11, 4.27 and 6.17 Gbit/s, from Europe
  gcp-us-asia:
    between: ["gcp:us", "gcp:asia"]
    rtt: 157 ms
    single_stream: 0.133 Gbit/s
    source: *hivemind
    as_of: "2023-06"
  gcp-us-australia:
    between: ["gcp:us", "gcp:australia"]
    rtt: 176 ms
    single_stream: 0.116 Gbit/s
    source: *hivemind
    as_of: "2023-06"
  gcp-europe-asia:
    between: ["gcp:europe", "gcp:asia"]
    rtt: 253 ms
    single_stream: 0.0759 Gbit/s
    source: *hivemind
    as_of: "2023-06"
  gcp-europe-australia:
    between: ["gcp:europe", "gcp:australia"]
    rtt: 272 ms
    single_stream: 0.0693 Gbit/s
    source: *hivemind
    as_of: "2023-06"
  gcp-asia-australia:
    between: ["gcp:asia", "gcp:australia"]
    rtt: 132 ms
    single_stream: 0.161 Gbit/s
    source: *hivemind
    as_of: "2023-06"
  aws-gcp:
    between: ["aws:us-west", "gcp:us-west"]
    rtt: 14.8 ms
    single_stream: 1.76 Gbit/s
    single_stream_back: 1.54 Gbit/s
    source: *hivemind
    as_of: "2023-06"
    note: the logs name only providers; regions are taken from the paper
  azure-gcp:
    between: ["azure:us-south", "gcp:us-west"]
    rtt: 50.5 ms
    single_stream: 0.472 Gbit/s
    single_stream_back: 0.452 Gbit/s
    source: *hivemind
    as_of: "2023-06"
    note: the logs name only providers; regions are taken from the paper
  onprem-gcp-europe:
    between: ["onprem:europe", "gcp:europe"]
    rtt: 16.8 ms
    single_stream: 0.857 Gbit/s
    many_streams: 5.39 Gbit/s
    streams: 40
    source: *hivemind
    as_of: "2023-06"
    note: 5, 10, 20 and 80 streams moved 1.81, 2.88, 4.1 and 5 Gbit/s
  onprem-gcp-us:
    between: ["onprem:europe", "gcp:us"]
    rtt: 119 ms
    single_stream: 0.0597 Gbit/s
    many_streams: 2.24 Gbit/s
    streams: 40
    source: *hivemind
    as_of: "2023-06"
    note: 20 and 80 streams moved 0.799 and 2.15 Gbit/s, 160 streams 6 Mbit/s
  ibm-us-south-us-east:
    between: ["ibm:us-south", "ibm:us-east"]
    rtt: 31.5 ms
    source: &ibm >-
      ibm-cloud-docs/vpc@3fdff6f network-latency.md, means
    as_of: "2026-08"
  ibm-us-south-eu-de:
    between: ["ibm:us-south", "ibm:eu-de"]
    rtt: 123.5 ms
    source: *ibm
    as_of: "2026-08"
  ibm-us-east-eu-gb:
    between: ["ibm:us-east", "ibm:eu-gb"]
    rtt: 76 ms
    source: *ibm
    as_of: "2026-08"
  ibm-eu-de-eu-gb:
    between: ["ibm:eu-de", "ibm:eu-gb"]
    rtt: 13 ms
    source: *ibm
    as_of: "2026-08"
  ibm-us-south-jp-tok:
    between: ["ibm:us-south", "ibm:jp-tok"]
    rtt: 145 ms
    source: *ibm
    as_of: "2026-08"
  gcp-us-central1-us-west1:
    between: ["gcp:us-central1", "gcp:us-west1"]
    usd_per_gb: 0.02
    source: &sailor >-
      Sailor (SOSP 2025), providers/gcp/communication_cost.json: the price list of the provider
    as_of: "2025-10"
  gcp-us-central1-zones:
    between: ["gcp:us-central1-a", "gcp:us-central1-b"]
    usd_per_gb: 0.01
    source: *sailor
    as_of: "2025-10"
