# Ant's ATorch: Llama 2 7B with FSDP. `counted` applies the source's FLOP formula (example_utils.py), which includes
# recomputation, to 4 sequences of 4,096 tokens. Memory is torch's peak allocation, converted from MiB to GiB.

- table: "ATorch, Llama 2 7B, A100"
  source: "intelligent-machine-learning/dlrover, atorch/examples/llama2/README.md at 11bf2fbfa2e9"
  software: eager
  date: 2023-11-16
  stated: "FSDP on nodes of 8 A100 of 80 GB with NVLink and 800 Gbit/s RDMA; 4 sequences a GPU; TFLOP/s and memory by number of GPUs"
  assumed:
    - "what fsdp_llama2_entry.sh sets: 4,096 tokens a sequence, bfloat16 under autocast, every block recomputed"
    - gradients are reduced in bfloat16
    - "800 Gbit/s are those of a node: 4 cards of 200 Gbit/s"
  model: llama3-8b
  settings:
    {workload.kv_heads: 32, workload.hidden: 11008, workload.vocabulary: 32000, workload.context: 4096, workload.batch: 4, activation_checkpointing: full, wire.grads: bf16,
    compute.device: a100, network.cards: 4, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  counted: 1.0024453668864e+15
  rows:
    - {run: 8 GPUs, tflops: 204.67, memory: 38.67, settings: {mesh.shards: 8}}
    - {run: 16 GPUs, tflops: 197.22, memory: 33.96, settings: {mesh.shards: 16}}
    - {run: 32 GPUs, tflops: 196.04, memory: 31.61, settings: {mesh.shards: 32}}
    - {run: 64 GPUs, tflops: 195.14, memory: 30.43, settings: {mesh.shards: 64}}
    - {run: "64 GPUs, TP 2 x PP 2", tflops: 153.93, not_priced: tensor and pipeline parallelism}
