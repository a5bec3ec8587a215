# Published throughput (tokens per second per GPU) by GPU count, with 8 GPUs per server. The first entry of each series
# calibrates the MFU and the others are predicted. `settings` are passed to `simdist plan`.

- series: torchtitan, Llama 3.1 8B
  source: https://github.com/pytorch/torchtitan (benchmarks/llama3_h100_202412_torchtitan.md)
  model: llama3-8b
  settings: {workload.context: 8192, workload.batch: 2}
  tokens_a_second: {8: 5762, 128: 5605}

- series: torchtitan, Llama 3.1 8B, compiled
  source: https://github.com/pytorch/torchtitan (benchmarks/llama3_h100_202412_torchtitan.md)
  model: llama3-8b
  settings: {workload.context: 8192, workload.batch: 2}
  tokens_a_second: {8: 6667, 128: 6514}

- series: MosaicML, 7B, H100
  source: &mosaic https://github.com/mosaicml/llm-foundry (scripts/train/benchmarking/README.md)
  likely: &cards "8 cards of 400 Gbit/s a server: not stated"
  model: gpt2-1.5b
  settings: {workload.width: 4096, workload.depth: 32, workload.heads: 32, workload.hidden: 16384, workload.batch: 6}
  tokens_a_second: {8: 10643, 128: 10475, 256: 10119, 512: 9670}

- series: MosaicML, 13B, H100, every layer recomputed
  source: *mosaic
  likely: *cards
  model: gpt2-1.5b
  settings: {workload.width: 5120, workload.depth: 40, workload.heads: 40, workload.hidden: 20480, workload.batch: 16, activation_checkpointing: full}
  tokens_a_second: {128: 5080, 256: 4989, 512: 4952}

- series: MosaicML, 70B, H100, every layer recomputed
  source: *mosaic
  likely: *cards
  model: gpt2-1.5b
  settings: {workload.width: 8192, workload.depth: 80, workload.heads: 64, workload.hidden: 32768, workload.batch: 8, activation_checkpointing: full}
  tokens_a_second: {128: 1058, 256: 1035, 512: 1007}

- series: MosaicML, 1B, H100, parameters stay gathered
  source: *mosaic
  likely: *cards
  model: gpt2-1.5b
  settings: {workload.width: 2048, workload.depth: 24, workload.heads: 16, workload.hidden: 8192, workload.batch: 12, mesh.reshard_after_forward: false}
  tokens_a_second: {128: 44123, 256: 42555, 512: 39837}

- series: MosaicML, 125M, A100 40 GB
  source: *mosaic
  model: gpt2-1.5b
  settings: {workload.width: 768, workload.depth: 12, workload.heads: 12, workload.hidden: 3072, workload.batch: 26, compute.device: a100, wire.grads: bf16, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  tokens_a_second: {8: 136334, 16: 130535, 32: 127122, 64: 125234, 128: 123936}

- series: MosaicML, 3B, A100 40 GB
  source: *mosaic
  model: gpt2-1.5b
  settings: {workload.width: 2560, workload.depth: 32, workload.heads: 20, workload.hidden: 10240, workload.batch: 6, compute.device: a100, wire.grads: bf16, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  tokens_a_second: {32: 9914, 64: 9736, 128: 9538}
