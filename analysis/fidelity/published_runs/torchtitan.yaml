# torchtitan's published tables. Throughput is in tokens per second per GPU. `memory` is allocated GiB per GPU, and
# `reserved` is the allocator's total, which torchtitan logs.

- table: "torchtitan, Llama 3.1 8B, eager"
  software: eager
  source: &report "pytorch/torchtitan, benchmarks/llama3_h100_202412_torchtitan.md at b5bcd76c66d0, tables 1 and 3"
  date: 2024-12-26
  stated: &hosts "FSDP2; 2 sequences a GPU; selective activation checkpointing; hosts of 8 H100 (96 GB, HBM2e, 500 W) with NVLink and 400 Gbit/s of RDMA a GPU"
  assumed: &selective
    - "8,192 tokens a sequence: the default of the 8B configuration"
    - "selective is torchtitan's default: what attention and every other product return is kept"
    - parameters gathered in bfloat16, gradients summed in float32, as torchtitan does
  model: llama3-8b
  settings: &eight {workload.context: 8192, workload.batch: 2, activation_checkpointing: selective}
  parameters: 8030261248
  rows:
    - {run: 8 GPUs, tokens: 5762, reserved: 82.4, settings: {mesh.shards: 8}}
    - {run: 128 GPUs, tokens: 5605, reserved: 67.0, settings: {mesh.shards: 128}}

- table: "torchtitan, Llama 3.1 8B, compiled"
  software: fused
  source: *report
  date: 2024-12-26
  stated: *hosts
  assumed: *selective
  model: llama3-8b
  settings: *eight
  rows:
    - {run: 8 GPUs, tokens: 6667, reserved: 77.0, settings: {mesh.shards: 8}}
    - {run: 128 GPUs, tokens: 6514, reserved: 62.0, settings: {mesh.shards: 128}}
    - {run: "8 GPUs, float8", tokens: 8532, not_priced: "products in float8 with scales that are computed on the way, and float8 gathers"}
    - {run: "256 GPUs, 70B, FSDP 32 x TP 8, float8", tokens: 829, not_priced: tensor parallelism}

- table: "torchtitan, Llama 3.1 8B, long sequences"
  source: "pytorch/torchtitan, benchmarks/llama3_h100_202412_torchtitan.md at b5bcd76c66d0, table 2"
  date: 2024-12-26
  stated: "FSDP2 on 8 H100; one sequence a GPU; full activation checkpointing; compiled, products in float8"
  assumed:
    - "float8 changes how fast GPUs compute, which this row only sets; it hardly changes memory (table 1: 77.0 and 76.8 GiB)"
    - parameters gathered in bfloat16, gradients summed in float32, as torchtitan does
  model: llama3-8b
  settings: {workload.context: 32768, workload.batch: 1, activation_checkpointing: full, mesh.shards: 8}
  rows:
    - {run: "32,768 tokens", tokens: 3890, reserved: 83.9}

- table: "torchtitan, 64 A100, Llama 2 and 3"
  source: "pytorch/torchtitan, docs/performance.md at 041336434916"
  software: eager
  date: 2024-08-22
  stated: "FSDP2 on 64 A100 of 80 GB; batch a GPU and activation checkpointing by row; 4,096 tokens a sequence for Llama 2, 8,192 for Llama 3"
  assumed:
    - 8 GPUs a server with a card of 200 Gbit/s each
    - parameters gathered in bfloat16, gradients summed in float32, as torchtitan does
    - compiled or not is the same for all rows
  model: llama3-70b
  settings: {mesh.shards: 64, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  rows:
    - run: "Llama 2 13B, batch 2, nothing recomputed"
      tokens: 2162
      settings: {workload.width: 5120, workload.depth: 40, workload.heads: 40, workload.kv_heads: 40, workload.hidden: 13824, workload.vocabulary: 32000, workload.context: 4096, workload.batch: 2}
    - run: "Llama 2 70B, batch 2, all recomputed"
      tokens: 353
      settings: {workload.vocabulary: 32000, workload.context: 4096, workload.batch: 2, activation_checkpointing: full}
    - run: "Llama 3 70B, batch 1, all recomputed"
      tokens: 331
      settings: {workload.context: 8192, workload.batch: 1, activation_checkpointing: full}

- table: "torchtitan, Llama 7B on 8 H100, compiled"
  software: fused
  source: &fsdp2 "https://github.com/pytorch/torchtitan/pull/165 (description)"
  date: 2024-03-26
  stated: &setup "FSDP2 on 8 H100, 8 sequences of 2,048 tokens a GPU, parameters in bfloat16, gradients reduced in float32; the GPU has 95.04 GiB"
  assumed:
    - "Llama 2 7B (docs/fsdp.md calls it Llama-7B)"
    - "the middle of the published ranges of tokens a second: 7,200 to 7,500 and 9,100 to 9,300"
  model: llama3-8b
  settings: &llama7b {workload.kv_heads: 32, workload.hidden: 11008, workload.vocabulary: 32000, workload.context: 2048, workload.batch: 8, mesh.shards: 8}
  rows:
    - {run: all recomputed, tokens: 7350, reserved: 28.90, settings: {activation_checkpointing: full}}
    - {run: nothing recomputed, tokens: 9200, reserved: 90.28}

- table: "torchtitan, Llama 7B on 8 H100, eager"
  software: eager
  source: *fsdp2
  date: 2024-03-26
  stated: *setup
  assumed:
    - "Llama 2 7B (docs/fsdp.md calls it Llama-7B)"
    - "the middle of the published range of 6,100 to 6,300 tokens a second"
    - "memory is what was active at most: 23.92 % of 95.04 GiB"
  model: llama3-8b
  settings: *llama7b
  rows:
    - {run: all recomputed, tokens: 6200, memory: 22.73, settings: {activation_checkpointing: full}}
