# IBM's fms-fsdp: Llama 2 with FSDP, at one GPU count per table. Throughput is in tokens per second per GPU.

- table: "IBM, 128 A100"
  source: &ibm "foundation-model-stack/fms-fsdp, README.md at ea662fe"
  software: eager
  date: 2024-02-28
  stated: "128 A100 of 80 GB; 2 sequences of 4,096 tokens a GPU, bfloat16 mixed precision; sharding and activation checkpointing by row; 400 Gbit/s (README of 2024-05-09)"
  assumed: &servers
    - "the stated rate is that of a server of 8 GPUs"
    - "HSDP shards within a server (docs/configurations.md)"
    - "gradients are reduced in bfloat16 (policies/mixed_precision.py, bfSixteen)"
  model: llama3-70b
  settings:
    {workload.vocabulary: 32000, workload.context: 4096, workload.batch: 2, wire.grads: bf16, compute.device: a100,
    network.cards: 4, network.bandwidth: 100Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  rows:
    - run: "7B, HSDP, nothing recomputed"
      tokens: 3650
      settings: {workload.width: 4096, workload.depth: 32, workload.heads: 32, workload.kv_heads: 32, workload.hidden: 11008, mesh.replicas: 16, mesh.shards: 8}
    - run: "34B, FSDP, all recomputed"
      tokens: 700
      settings: {workload.depth: 48, workload.hidden: 22016, mesh.shards: 128, activation_checkpointing: full}
    - {run: "70B, FSDP, all recomputed", tokens: 370, settings: {mesh.shards: 128, activation_checkpointing: full}}
    - {run: "13B, FSDP, some recomputed", tokens: 1800, not_priced: which blocks were recomputed is not said}

- table: "IBM, 96 H100"
  source: *ibm
  software: eager
  date: 2024-02-28
  stated: "96 H100; 2 sequences of 4,096 tokens a GPU, bfloat16 mixed precision; sharding and activation checkpointing by row; 800 Gbit/s (README of 2024-05-09)"
  assumed: *servers
  model: llama3-70b
  settings: {workload.vocabulary: 32000, workload.context: 4096, workload.batch: 2, wire.grads: bf16, network.bandwidth: 100Gbit/s}
  rows:
    - run: "7B, HSDP, nothing recomputed"
      tokens: 7500
      settings: {workload.width: 4096, workload.depth: 32, workload.heads: 32, workload.kv_heads: 32, workload.hidden: 11008, mesh.replicas: 12, mesh.shards: 8}
    - run: "34B, FSDP, all recomputed"
      tokens: 1550
      settings: {workload.depth: 48, workload.hidden: 22016, mesh.shards: 96, activation_checkpointing: full}
    - {run: "70B, FSDP, all recomputed", tokens: 800, settings: {mesh.shards: 96, activation_checkpointing: full}}
