# Machines and runs of published nccl-tests results. The measurements are in rows.csv. README.md defines the keys; an
# absent key means unknown.

- machine: H100 cluster of xxrjun
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  likely: {cards: 8, card_gbit_s: 400, because: "one GPU a server reaches 48.9 GB/s, two 98, four 196"}
  source: https://github.com/xxrjun/nccl-tests-cluster/tree/455de4f8de/benchmarks/example-cluster01
  date: 2026-01-29
  nccl: 2.29.2
  tables:
    - {table: xxrjun-1-server-all-reduce, operation: all_reduce, servers: 1, gpus: 8}
    - {table: xxrjun-1-server-all-gather, operation: all_gather, servers: 1, gpus: 8}
    - {table: xxrjun-1-server-reduce-scatter, operation: reduce_scatter, servers: 1, gpus: 8}
    - {table: xxrjun-1-server-alltoall, operation: alltoall, servers: 1, gpus: 8}
    - {table: xxrjun-10-servers-1-gpus-all-reduce, operation: all_reduce, servers: 10, gpus: 1}
    - {table: xxrjun-10-servers-1-gpus-all-gather, operation: all_gather, servers: 10, gpus: 1}
    - {table: xxrjun-10-servers-1-gpus-reduce-scatter, operation: reduce_scatter, servers: 10, gpus: 1}
    - {table: xxrjun-10-servers-1-gpus-alltoall, operation: alltoall, servers: 10, gpus: 1}
    - {table: xxrjun-10-servers-2-gpus-all-reduce, operation: all_reduce, servers: 10, gpus: 2}
    - {table: xxrjun-10-servers-2-gpus-all-gather, operation: all_gather, servers: 10, gpus: 2}
    - {table: xxrjun-10-servers-2-gpus-reduce-scatter, operation: reduce_scatter, servers: 10, gpus: 2}
    - {table: xxrjun-10-servers-2-gpus-alltoall, operation: alltoall, servers: 10, gpus: 2}
    - {table: xxrjun-10-servers-4-gpus-all-reduce, operation: all_reduce, servers: 10, gpus: 4}
    - {table: xxrjun-10-servers-4-gpus-all-gather, operation: all_gather, servers: 10, gpus: 4}
    - {table: xxrjun-10-servers-4-gpus-reduce-scatter, operation: reduce_scatter, servers: 10, gpus: 4}
    - {table: xxrjun-10-servers-4-gpus-alltoall, operation: alltoall, servers: 10, gpus: 4}
    - {table: xxrjun-10-servers-8-gpus-all-reduce, operation: all_reduce, servers: 10, gpus: 8}
    - {table: xxrjun-10-servers-8-gpus-all-gather, operation: all_gather, servers: 10, gpus: 8}
    - {table: xxrjun-10-servers-8-gpus-reduce-scatter, operation: reduce_scatter, servers: 10, gpus: 8}
    - {table: xxrjun-10-servers-8-gpus-alltoall, operation: alltoall, servers: 10, gpus: 8}

- machine: Dell XE9680
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  cards: 8
  card_gbit_s: 400
  network: InfiniBand
  source: https://github.com/NVIDIA/nccl-tests/issues/309
  date: 2025-05-20
  nccl: 2.26.2
  tables:
    - {table: nccl-tests-309-2-servers, operation: all_reduce, servers: 2, gpus: 8}
    - {table: nccl-tests-309-4-servers, operation: all_reduce, servers: 4, gpus: 8, date: 2025-05-23, settings: "a topology file of its own"}

- machine: the second H100 cluster of nccl-tests issue 309
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  cards: 8
  card_gbit_s: 400
  network: InfiniBand
  facts: "400 Gbit/s as its owner says; eight from the limit of 400 GB/s that he names"
  source: https://github.com/NVIDIA/nccl-tests/issues/309#issuecomment-2982333665
  date: 2025-06-18
  tables:
    - {table: nccl-tests-309-other-2-servers, operation: all_reduce, servers: 2, gpus: 8}
    - {table: nccl-tests-309-other-2-servers-ring, operation: all_reduce, servers: 2, gpus: 8, algorithm: ring, settings: "NCCL_MIN_CTAS=24 NCCL_IB_QPS_PER_CONNECTION=2"}
    - {table: nccl-tests-309-other-4-servers, operation: all_reduce, servers: 4, gpus: 8}
    - {table: nccl-tests-309-other-8-servers, operation: all_reduce, servers: 8, gpus: 8}
    - {table: nccl-tests-309-other-8-servers-tuned, operation: all_reduce, servers: 8, gpus: 8, settings: "NCCL_MIN_CTAS=24 NCCL_IB_QPS_PER_CONNECTION=2"}

- machine: the H100 cluster of nccl-tests issue 290
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  cards: 8
  card_gbit_s: 400
  network: InfiniBand
  source: https://github.com/NVIDIA/nccl-tests/issues/290
  date: 2025-03-03
  tables:
    - {table: nccl-tests-290-1-server, operation: all_reduce, servers: 1, gpus: 8}
    - {table: nccl-tests-290-2-servers, operation: all_reduce, servers: 2, gpus: 8, problem: "a third of what NVIDIA expects of such cards; the cause was not found in the thread"}

- machine: the H100 cluster of nccl-tests issue 322
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  source: https://github.com/NVIDIA/nccl-tests/issues/322
  date: 2025-09-08
  tables:
    - {table: nccl-tests-322-128-servers-ring, operation: all_reduce, servers: 128, gpus: 8, algorithm: ring, protocol: LL128, nvls: false, settings: "NCCL_MIN_NCHANNELS=32 NCCL_IB_QPS_PER_CONNECTION=2", missing: "cards; the date is that of the last change"}

- machine: the H100 servers of nccl-tests issue 252
  gpu: H100 SXM 80 GB
  gpus: 4
  nvlink: 4
  likely: {cards: 4, card_gbit_s: 200, because: "NVIDIA's answer: about 24 GB/s a card, of 95"}
  source: https://github.com/NVIDIA/nccl-tests/issues/252
  date: 2024-09-24
  tables:
    - {table: nccl-tests-252-2-servers-ring, operation: all_reduce, servers: 2, gpus: 4, algorithm: ring}

- machine: the A100 servers of nccl-tests issue 119
  gpu: A100 SXM 40 GB
  gpus: 8
  nvlink: 3
  cards: 4
  card_gbit_s: 200
  network: InfiniBand
  source: https://github.com/NVIDIA/nccl-tests/issues/119
  date: 2022-11-17
  tables:
    - {table: nccl-tests-119-3-servers, operation: all_reduce, servers: 3, gpus: 8, missing: "all rows but the last six, which the stored copy lacks"}

- machine: Polaris, Argonne
  gpu: A100 SXM 40 GB
  gpus: 4
  nvlink: 3
  cpu: amd
  cards: 2
  card_gbit_s: 200
  network: Slingshot
  latency_us: 17
  latency_from: polaris-2-servers-all-reduce
  facts: "https://github.com/argonne-lcf/user-guides (docs/polaris/index.md); the rate of Slingshot 11 as in https://github.com/stas00/ml-engineering (network/README.md)"
  source: https://github.com/argonne-lcf/alcf-nccl-tests/tree/385be33604/results_polaris/nccl_2_21
  date: 2024-04-29
  nccl: 2.21.5
  tables:
    - {table: polaris-2-servers-all-reduce, operation: all_reduce, servers: 2, gpus: 4, settings: "the fourth set-up of the README there, best for this operation"}
    - {table: polaris-2-servers-all-gather, operation: all_gather, servers: 2, gpus: 4, settings: "the fourth"}
    - {table: polaris-2-servers-alltoall, operation: alltoall, servers: 2, gpus: 4, settings: "the fifth, made for it"}
    - {table: polaris-8-servers-all-reduce, operation: all_reduce, servers: 8, gpus: 4, settings: "the fourth"}
    - {table: polaris-8-servers-all-gather, operation: all_gather, servers: 8, gpus: 4, settings: "the fourth"}
    - {table: polaris-8-servers-alltoall, operation: alltoall, servers: 8, gpus: 4, settings: "the fifth"}
    - {table: polaris-256-servers-all-reduce, operation: all_reduce, servers: 256, gpus: 4, settings: "the fourth"}

- machine: Sophia (DGX A100), Argonne
  gpu: A100 SXM 40 GB
  gpus: 8
  nvlink: 3
  cpu: amd
  cards: 8
  card_gbit_s: 200
  network: InfiniBand
  facts: "https://github.com/argonne-lcf/user-guides (docs/sophia/index.md)"
  source: https://github.com/argonne-lcf/alcf-nccl-tests/tree/385be33604/results_sophia/n2.g8/2024-10-15-11-21-15
  date: 2024-10-15
  nccl: 2.22.3
  tables:
    - {table: sophia-2-servers-all-reduce, operation: all_reduce, servers: 2, gpus: 8, settings: "NCCL_NET_GDR_LEVEL=PHB NCCL_CROSS_NIC=1 NCCL_COLLNET_ENABLE=1", missing: "whether SHARP was at work"}
    - {table: sophia-2-servers-all-gather, operation: all_gather, servers: 2, gpus: 8, settings: "as above"}
    - {table: sophia-2-servers-alltoall, operation: alltoall, servers: 2, gpus: 8, settings: "as above"}

- machine: ABCI compute node (A)
  gpu: A100 SXM 40 GB
  gpus: 8
  nvlink: 3
  cards: 4
  card_gbit_s: 200
  network: InfiniBand
  facts: "https://github.com/aistabci/abci-docs (en/docs/system-overview.md)"
  source: https://github.com/aistabci/abci-docs/blob/95081db9bf/en/docs/tips/sharp.md
  date: 2022-07-29
  tables:
    - {table: abci-2-servers-sharp, operation: all_reduce, servers: 2, gpus: 8, sharp: true}

- machine: Kestrel, NREL
  gpu: H100 SXM 80 GB
  gpus: 4
  nvlink: 4
  network: Slingshot
  source: https://github.com/NatLabRockies/ESIFHPC4/blob/64b14a35a5/AI-ML/microbenchmark/README.md
  tables:
    - {table: kestrel-16-servers, operation: all_reduce, servers: 16, gpus: 4, missing: "cards and their rate"}

- machine: AWS p4de.24xlarge
  gpu: A100 SXM 80 GB
  gpus: 8
  nvlink: 3
  cards: 4
  card_gbit_s: 100
  network: EFA
  facts: "https://github.com/stas00/ml-engineering (network/README.md), for p4d"
  latency_us: 75
  protocol: simple
  forced: "by the plugin aws-ofi-nccl, which also states the latency (https://github.com/aws/aws-ofi-nccl, src/platform-aws.c)"
  source: https://github.com/awslabs/awsome-distributed-training/blob/0edaf1526b/micro-benchmarks/nccl-tests/README.md
  date: 2024-04-19
  tables:
    - {table: aws-p4de-2-servers, operation: all_reduce, servers: 2, gpus: 8}

- machine: AWS p5.48xlarge
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  cards: 32
  card_gbit_s: 100
  network: EFA
  facts: "https://github.com/stas00/ml-engineering (network/README.md)"
  latency_us: 75
  forced: "the latency is what the plugin aws-ofi-nccl tells NCCL; it stands in the log"
  source: https://github.com/KeitaW/p5-nccl-test-2024-07-19/blob/1c78584b9f/nccl-test-output-v2.22.3-1.log
  date: 2024-07-19
  nccl: 2.22.3
  tables:
    - {table: aws-p5-2-servers, operation: all_reduce, servers: 2, gpus: 8}

- machine: Azure ND40rs v2
  gpu: V100 SXM 32 GB
  gpus: 8
  nvlink: 2
  cards: 1
  card_gbit_s: 100
  network: InfiniBand
  facts: "https://github.com/MicrosoftDocs/azure-docs (articles/virtual-machines/ndv2-series.md)"
  source: https://github.com/Azure/azureml-examples/blob/085cd6ea39/best-practices/largescale-deep-learning/Environment/README.md
  tables:
    - {table: azure-v100-2-servers, operation: all_reduce, servers: 2, gpus: 8}

- machine: Azure ND96amsr A100 v4
  gpu: A100 SXM 80 GB
  gpus: 8
  nvlink: 3
  cpu: amd
  cards: 8
  card_gbit_s: 200
  network: InfiniBand
  facts: "https://github.com/MicrosoftDocs/azure-docs (articles/virtual-machines/ndm-a100-v4-series.md)"
  source: https://github.com/Azure/azureml-examples/blob/085cd6ea39/best-practices/largescale-deep-learning/Environment/README.md
  tables:
    - {table: azure-a100-2-servers, operation: all_reduce, servers: 2, gpus: 8}

- machine: Google Cloud A3 Mega
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  cards: 8
  card_gbit_s: 200
  network: TCPXO
  latency_us: 36
  latency_from: gcp-a3-mega-2-servers-all-gather
  facts: "https://github.com/stas00/ml-engineering (network/README.md)"
  protocol: simple
  nvls: false
  forced: "by Google's settings for TCPXO (https://github.com/GoogleCloudPlatform/cluster-toolkit, examples/machine-learning/a3-megagpu-8g)"
  source: https://github.com/GoogleCloudPlatform/cluster-toolkit/blob/1047080375/examples/gke-a3-megagpu/README.md
  date: 2026-04-16
  tables:
    - {table: gcp-a3-mega-2-servers-all-gather, operation: all_gather, servers: 2, gpus: 8}
    - {table: gcp-a3-mega-2-servers-all-reduce, operation: all_reduce, servers: 2, gpus: 8, date: 2025-04-02, source: "https://github.com/lessizzmore/create-a3mega-ztan-fork/blob/346b825ad3/ztan-NCCL-test-result.markdown"}

- machine: Google Cloud A3 High
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  cards: 4
  card_gbit_s: 200
  network: TCPX
  facts: "https://github.com/stas00/ml-engineering (network/README.md)"
  algorithm: ring
  protocol: simple
  nvls: false
  forced: "by Google's settings for TCPX (https://github.com/GoogleCloudPlatform/cluster-toolkit, examples/gke-a3-highgpu/nccl-config.yaml)"
  source: https://github.com/GoogleCloudPlatform/cluster-toolkit/blob/1047080375/examples/gke-a3-highgpu/multi-node-test-plan.md
  date: 2026-04-03
  tables:
    - {table: gcp-a3-high-2-servers-all-gather, operation: all_gather, servers: 2, gpus: 8}

- machine: Google Cloud A3 Ultra
  gpu: H200 SXM 141 GB
  gpus: 8
  nvlink: 4
  cards: 8
  card_gbit_s: 400
  network: RoCE
  facts: "the GPU as printed; the cards as in Google's release notes of cluster-toolkit 1.44.1 (one ConnectX-7 a GPU)"
  source: https://github.com/kubernetes-sigs/dranet/blob/f258477cbe/site/content/docs/user/mpi-operator.md
  tables:
    - {table: gke-h200-2-servers-1-gpu-all-reduce, operation: all_reduce, servers: 2, gpus: 1, problem: "each server uses the card of its third GPU, but another GPU"}

- machine: Google Cloud A4
  gpu: B200 SXM 180 GB
  gpus: 8
  nvlink: 5
  cards: 8
  card_gbit_s: 400
  network: RoCE
  facts: "eight ConnectX-7, 3.2 Tbit/s together, on the same page"
  source: https://github.com/dstackai/dstack/blob/511c318c8a/mkdocs/docs/examples/clusters/gcp.md
  tables:
    - {table: gcp-a4-2-servers-all-reduce, operation: all_reduce, servers: 2, gpus: 8}

- machine: Lambda 1-Click Cluster
  gpu: B200 SXM 180 GB
  gpus: 8
  nvlink: 5
  source: https://github.com/dstackai/dstack/blob/511c318c8a/mkdocs/docs/examples/clusters/lambda.md
  tables:
    - {table: lambda-b200-2-servers-all-reduce, operation: all_reduce, servers: 2, gpus: 8, missing: "cards and their rate"}

- machine: Nebius H100
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  network: InfiniBand
  likely: {cards: 8, card_gbit_s: 400, because: "eight ports are named for its H100 and H200 in its manual; that of B200 has 400 Gbit/s each"}
  source: https://github.com/dstackai/dstack/blob/511c318c8a/mkdocs/docs/examples/clusters/nebius.md
  tables:
    - {table: nebius-h100-2-servers-all-reduce, operation: all_reduce, servers: 2, gpus: 8}

- machine: Nebius H200
  gpu: H200 SXM 141 GB
  gpus: 8
  nvlink: 4
  network: InfiniBand
  likely: {cards: 8, card_gbit_s: 400, because: "eight ports are named in its manual; its B200 has 400 Gbit/s each"}
  source: https://docs.nebius.com/slurm-soperator/jobs/examples/nccl-all-reduce
  tables:
    - {table: nebius-h200-8-servers, operation: all_reduce, servers: 8, gpus: 8, settings: "NCCL_IB_QPS_PER_CONNECTION=2 NCCL_NVLS_ENABLE=1 NCCL_BUFFSIZE=8388608"}

- machine: Together H100
  gpu: H100 SXM 80 GB
  gpus: 8
  nvlink: 4
  launch_us: 35
  facts: "one thread launches for all eight GPUs (nThread 1, nGpus 8), and so takes 35 us even for 128 bytes, as the same logs say"
  source: https://github.com/togethercomputer/together-nccl-tests/tree/6698e53c1d/benchmarks/H100/results/20260305_220944
  date: 2026-03-05
  nccl: 2.26.2
  tables:
    - {table: together-h100-1-server-all-reduce-ring, operation: all_reduce, servers: 1, gpus: 8, algorithm: ring}
    - {table: together-h100-1-server-all-gather-ring, operation: all_gather, servers: 1, gpus: 8, algorithm: ring}
    - {table: together-h100-1-server-reduce-scatter-ring, operation: reduce_scatter, servers: 1, gpus: 8, algorithm: ring}

- machine: Together B200, "use3a-ss"
  gpu: B200 SXM 180 GB
  gpus: 8
  nvlink: 5
  cards: 8
  card_gbit_s: 400
  network: InfiniBand
  source: https://github.com/togethercomputer/together-nccl-tests/blob/0492bede4e/baselines/use3a-ss/2026-05-02_nccl_collective_scaling_report.md
  date: 2026-05-02
  nccl: 2.29.7
  missing: "only the highest bus bandwidth at 16 GiB was published, without saying whether in- or out-of-place"
  tables:
    - {table: together-b200-1-server-ring, operation: all_reduce, servers: 1, gpus: 8, algorithm: ring}
    - {table: together-b200-2-servers-ring, operation: all_reduce, servers: 2, gpus: 8, algorithm: ring}
    - {table: together-b200-4-servers-ring, operation: all_reduce, servers: 4, gpus: 8, algorithm: ring}
    - {table: together-b200-16-servers-ring, operation: all_reduce, servers: 16, gpus: 8, algorithm: ring}
    - {table: together-b200-46-servers-ring, operation: all_reduce, servers: 46, gpus: 8, algorithm: ring}
    - {table: together-b200-2-servers-tree, operation: all_reduce, servers: 2, gpus: 8, algorithm: tree}
    - {table: together-b200-4-servers-tree, operation: all_reduce, servers: 4, gpus: 8, algorithm: tree}
    - {table: together-b200-16-servers-tree, operation: all_reduce, servers: 16, gpus: 8, algorithm: tree}
    - {table: together-b200-46-servers-tree, operation: all_reduce, servers: 46, gpus: 8, algorithm: tree}
    - {table: together-b200-2-servers-all-gather, operation: all_gather, servers: 2, gpus: 8, algorithm: ring}
    - {table: together-b200-16-servers-all-gather, operation: all_gather, servers: 16, gpus: 8, algorithm: ring}
    - {table: together-b200-46-servers-all-gather, operation: all_gather, servers: 46, gpus: 8, algorithm: ring}
