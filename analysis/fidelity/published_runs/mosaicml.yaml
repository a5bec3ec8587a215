# MosaicML's MPT (GPT-2 architecture) with FSDP. Throughput is in tokens per second per GPU. Extracted by script from
# the source's README: all bfloat16 rows with 2,048 tokens, for models measured at several GPU counts.

- table: "MosaicML, H100 at large, 70B"
  source: &mosaic "mosaicml/llm-foundry, scripts/train/benchmarking/README.md at 8c8dd48f7216"
  software: fused
  date: 2024-01-06
  stated: &said_H100atlarge "8 H100 a server; sequence length, micro-batch, accumulation, sharding strategy, precision and recomputation by row"
  assumed: &guess_H100atlarge
    - 8 cards of 400 Gbit/s a server
    - 'gradients summed in float32: Composer from v0.16.4 (2023-10-10) on'
  model: gpt2-1.5b
  settings:
    {workload.width: 8192, workload.depth: 80, workload.heads: 64, workload.hidden: 32768, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    activation_checkpointing: full}
  parameters: 64862437376
  rows:
    - {run: 128 GPUs, tokens: 1058, settings: {mesh.shards: 128, workload.batch: 8}}
    - {run: 256 GPUs, tokens: 1035, settings: {mesh.shards: 256, workload.batch: 8}}
    - {run: 512 GPUs, tokens: 1007, settings: {mesh.shards: 512, workload.batch: 8}}

- table: "MosaicML, H100 at large, 30B"
  source: *mosaic
  software: fused
  date: 2024-01-06
  stated: *said_H100atlarge
  assumed: *guess_H100atlarge
  model: gpt2-1.5b
  settings:
    {workload.width: 7168, workload.depth: 48, workload.heads: 56, workload.hidden: 28672, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    activation_checkpointing: full}
  parameters: 29975214080
  rows:
    - {run: 128 GPUs, tokens: 2199, settings: {mesh.shards: 128, workload.batch: 8}}
    - {run: 256 GPUs, tokens: 2148, settings: {mesh.shards: 256, workload.batch: 8}}
    - {run: 512 GPUs, tokens: 2115, settings: {mesh.shards: 512, workload.batch: 8}}

- table: "MosaicML, H100 at large, 13B"
  source: *mosaic
  software: fused
  date: 2024-01-06
  stated: *said_H100atlarge
  assumed: *guess_H100atlarge
  model: gpt2-1.5b
  settings:
    {workload.width: 5120, workload.depth: 40, workload.heads: 40, workload.hidden: 20480, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    activation_checkpointing: full}
  parameters: 12853954560
  rows:
    - {run: 128 GPUs, tokens: 5080, settings: {mesh.shards: 128, workload.batch: 16}}
    - {run: 256 GPUs, tokens: 4989, settings: {mesh.shards: 256, workload.batch: 16}}
    - {run: 512 GPUs, tokens: 4952, settings: {mesh.shards: 512, workload.batch: 16}}

- table: "MosaicML, H100 at large, 7B"
  source: *mosaic
  software: fused
  date: 2024-01-06
  stated: *said_H100atlarge
  assumed: *guess_H100atlarge
  model: gpt2-1.5b
  settings:
    {workload.width: 4096, workload.depth: 32, workload.heads: 32, workload.hidden: 16384, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048}
  parameters: 6658859008
  rows:
    - {run: 128 GPUs, tokens: 10475, settings: {mesh.shards: 128, workload.batch: 6}}
    - {run: 256 GPUs, tokens: 10119, settings: {mesh.shards: 256, workload.batch: 6}}
    - {run: 512 GPUs, tokens: 9670, settings: {mesh.shards: 512, workload.batch: 6}}

- table: "MosaicML, H100 at large, 3B"
  source: *mosaic
  software: fused
  date: 2024-01-06
  stated: *said_H100atlarge
  assumed: *guess_H100atlarge
  model: gpt2-1.5b
  settings:
    {workload.width: 2560, workload.depth: 32, workload.heads: 20, workload.hidden: 10240, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    mesh.reshard_after_forward: false}
  parameters: 2651837440
  rows:
    - {run: 128 GPUs, tokens: 23422, settings: {mesh.shards: 128, workload.batch: 8}}
    - {run: 256 GPUs, tokens: 22772, settings: {mesh.shards: 256, workload.batch: 8}}
    - {run: 512 GPUs, tokens: 21664, settings: {mesh.shards: 512, workload.batch: 8}}

- table: "MosaicML, H100 at large, 1B"
  source: *mosaic
  software: fused
  date: 2024-01-06
  stated: *said_H100atlarge
  assumed: *guess_H100atlarge
  model: gpt2-1.5b
  settings:
    {workload.width: 2048, workload.depth: 24, workload.heads: 16, workload.hidden: 8192, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    mesh.reshard_after_forward: false}
  parameters: 1315950592
  rows:
    - {run: 128 GPUs, tokens: 44123, settings: {mesh.shards: 128, workload.batch: 12}}
    - {run: 256 GPUs, tokens: 42555, settings: {mesh.shards: 256, workload.batch: 12}}
    - {run: 512 GPUs, tokens: 39837, settings: {mesh.shards: 512, workload.batch: 12}}

- table: "MosaicML, H100, 70B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-10-19
  stated: &said_H100 "8 H100 a server; sequence length, micro-batch, accumulation, sharding strategy, precision and recomputation by row"
  assumed: &guess_H100
    - 8 cards of 400 Gbit/s a server
    - 'gradients summed in bfloat16: Composer before v0.16.4 (2023-10-10)'
    - 'one micro-batch is planned where there were several: Composer reduces gradients after each (dist_strategy.py), and the update is short'
  model: gpt2-1.5b
  settings:
    {workload.width: 8192, workload.depth: 80, workload.heads: 64, workload.hidden: 32768, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, activation_checkpointing: full}
  parameters: 64862437376
  rows:
    - {run: 32 GPUs, tokens: 882, settings: {mesh.shards: 32, workload.batch: 2}}
    - {run: 64 GPUs, tokens: 1039, settings: {mesh.shards: 64, workload.batch: 8}}

- table: "MosaicML, H100, 30B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-10-19
  stated: *said_H100
  assumed: *guess_H100
  model: gpt2-1.5b
  settings:
    {workload.width: 7168, workload.depth: 48, workload.heads: 56, workload.hidden: 28672, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, activation_checkpointing: full}
  parameters: 29975214080
  rows:
    - {run: 8 GPUs, tokens: 2002, settings: {mesh.shards: 8, workload.batch: 3}}
    - {run: 16 GPUs, tokens: 2263, settings: {mesh.shards: 16, workload.batch: 10}}
    - {run: 32 GPUs, tokens: 2308, settings: {mesh.shards: 32, workload.batch: 14}}

- table: "MosaicML, H100, 13B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-10-19
  stated: *said_H100
  assumed: *guess_H100
  model: gpt2-1.5b
  settings:
    {workload.width: 5120, workload.depth: 40, workload.heads: 40, workload.hidden: 20480, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16}
  parameters: 12853954560
  rows:
    - {run: 8 GPUs, tokens: 4792, settings: {mesh.shards: 8, workload.batch: 2}}
    - {run: 16 GPUs, tokens: 4767, settings: {mesh.shards: 16, workload.batch: 2}}
    - {run: 32 GPUs, tokens: 4811, settings: {mesh.shards: 32, workload.batch: 2}}
    - {run: 64 GPUs, tokens: 4800, settings: {mesh.shards: 64, workload.batch: 2}}

- table: "MosaicML, H100, 3B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-10-19
  stated: *said_H100
  assumed: *guess_H100
  model: gpt2-1.5b
  settings:
    {workload.width: 2560, workload.depth: 32, workload.heads: 20, workload.hidden: 10240, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16}
  parameters: 2651837440
  rows:
    - {run: 16 GPUs, tokens: 24142, settings: {mesh.shards: 16, workload.batch: 10}}
    - {run: 32 GPUs, tokens: 23021, settings: {mesh.shards: 32, workload.batch: 6}}
    - {run: 64 GPUs, tokens: 22525, settings: {mesh.shards: 64, workload.batch: 6}}

- table: "MosaicML, H100, 1B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-10-19
  stated: *said_H100
  assumed: *guess_H100
  model: gpt2-1.5b
  settings:
    {workload.width: 2048, workload.depth: 24, workload.heads: 16, workload.hidden: 8192, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16}
  parameters: 1315950592
  rows:
    - {run: 8 GPUs, tokens: 45455, settings: {mesh.shards: 8, workload.batch: 14}}
    - {run: 16 GPUs, tokens: 46037, settings: {mesh.shards: 16, workload.batch: 20}}
    - {run: 32 GPUs, tokens: 45130, settings: {mesh.shards: 32, workload.batch: 20}}
    - {run: 64 GPUs, tokens: 44402, settings: {mesh.shards: 64, workload.batch: 20}}

- table: "MosaicML, H100, 760M"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-10-19
  stated: *said_H100
  assumed: *guess_H100
  model: gpt2-1.5b
  settings:
    {workload.width: 1536, workload.depth: 24, workload.heads: 12, workload.hidden: 6144, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16}
  parameters: 760470528
  rows:
    - {run: 8 GPUs, tokens: 63147, settings: {mesh.shards: 8, workload.batch: 24}}
    - {run: 16 GPUs, tokens: 68551, settings: {mesh.shards: 16, workload.batch: 24}}
    - {run: 32 GPUs, tokens: 67971, settings: {mesh.shards: 32, workload.batch: 24}}

- table: "MosaicML, A100 80 GB, 70B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: &said_A10080 "8 A100 a server, 1600 Gbit/s between servers (RoCE); sequence length, micro-batch, accumulation, sharding strategy, precision and recomputation by row"
  assumed: &guess_A10080
    - a card of 200 Gbit/s for each GPU, NVLink of 1920 Gbit/s reached
    - '"bf16, PURE": all that travels is bfloat16'
    - 'one micro-batch is planned where there were several: Composer reduces gradients after each (dist_strategy.py), and the update is short'
  model: gpt2-1.5b
  settings:
    {workload.width: 8192, workload.depth: 80, workload.heads: 64, workload.hidden: 32768, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100), activation_checkpointing: full}
  parameters: 64862437376
  rows:
    - {run: 32 GPUs, tokens: 373, settings: {mesh.shards: 32, workload.batch: 2}}
    - {run: 64 GPUs, tokens: 410, settings: {mesh.shards: 64, workload.batch: 8}}

- table: "MosaicML, A100 40 GB, 70B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: &said_A10040 "8 A100 a server, 1600 Gbit/s between servers (RoCE); sequence length, micro-batch, accumulation, sharding strategy, precision and recomputation by row"
  assumed: &guess_A10040
    - a card of 200 Gbit/s for each GPU, NVLink of 1920 Gbit/s reached
    - '"bf16, PURE": all that travels is bfloat16'
    - 'one micro-batch is planned where there were several: Composer reduces gradients after each (dist_strategy.py), and the update is short'
    - compute as on the A100 of 80 GB
  model: gpt2-1.5b
  settings:
    {workload.width: 8192, workload.depth: 80, workload.heads: 64, workload.hidden: 32768, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100), activation_checkpointing: full}
  parameters: 64862437376
  rows:
    - {run: 64 GPUs, tokens: 276, settings: {mesh.shards: 64, workload.batch: 2}}
    - {run: 128 GPUs, tokens: 376, settings: {mesh.shards: 128, workload.batch: 4}}

- table: "MosaicML, A100 40 GB, 30B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 7168, workload.depth: 48, workload.heads: 56, workload.hidden: 28672, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100), activation_checkpointing: full}
  parameters: 29975214080
  rows:
    - {run: 32 GPUs, tokens: 857, settings: {mesh.shards: 32, workload.batch: 4}}
    - {run: 128 GPUs, tokens: 865, settings: {mesh.shards: 128, workload.batch: 6}}

- table: "MosaicML, A100 40 GB, 13B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 5120, workload.depth: 40, workload.heads: 40, workload.hidden: 20480, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100), activation_checkpointing: full}
  parameters: 12853954560
  rows:
    - {run: 8 GPUs, tokens: 1668, settings: {mesh.shards: 8, workload.batch: 4}}
    - {run: 16 GPUs, tokens: 1993, settings: {mesh.shards: 16, workload.batch: 10}}
    - {run: 32 GPUs, tokens: 1998, settings: {mesh.shards: 32, workload.batch: 14}}
    - {run: 64 GPUs, tokens: 1976, settings: {mesh.shards: 64, workload.batch: 16}}
    - {run: 128 GPUs, tokens: 1972, settings: {mesh.shards: 128, workload.batch: 16}}

- table: "MosaicML, A100 40 GB, 7B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 4096, workload.depth: 32, workload.heads: 32, workload.hidden: 16384, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100), activation_checkpointing: full}
  parameters: 6658859008
  rows:
    - {run: 8 GPUs, tokens: 3679, settings: {mesh.shards: 8, workload.batch: 12}}
    - {run: 16 GPUs, tokens: 3645, settings: {mesh.shards: 16, workload.batch: 16}}
    - {run: 32 GPUs, tokens: 3725, settings: {mesh.shards: 32, workload.batch: 18}}
    - {run: 64 GPUs, tokens: 3665, settings: {mesh.shards: 64, workload.batch: 18}}
    - {run: 128 GPUs, tokens: 3623, settings: {mesh.shards: 128, workload.batch: 18}}

- table: "MosaicML, A100 40 GB, 3B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 2560, workload.depth: 32, workload.heads: 20, workload.hidden: 10240, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  parameters: 2651837440
  rows:
    - {run: 8 GPUs, tokens: 10065, settings: {mesh.shards: 8, workload.batch: 5}}
    - {run: 16 GPUs, tokens: 9750, settings: {mesh.shards: 16, workload.batch: 5}}
    - {run: 32 GPUs, tokens: 9914, settings: {mesh.shards: 32, workload.batch: 6}}
    - {run: 64 GPUs, tokens: 9736, settings: {mesh.shards: 64, workload.batch: 6}}
    - {run: 128 GPUs, tokens: 9538, settings: {mesh.shards: 128, workload.batch: 6}}

- table: "MosaicML, A100 40 GB, 1B"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 2048, workload.depth: 24, workload.heads: 16, workload.hidden: 8192, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  parameters: 1315950592
  rows:
    - {run: 8 GPUs, tokens: 19271, settings: {mesh.shards: 8, workload.batch: 8}}
    - {run: 16 GPUs, tokens: 19085, settings: {mesh.shards: 16, workload.batch: 8}}
    - {run: 32 GPUs, tokens: 15555, settings: {mesh.shards: 32, workload.batch: 10}}
    - {run: 64 GPUs, tokens: 19001, settings: {mesh.shards: 64, workload.batch: 10}}
    - {run: 128 GPUs, tokens: 18647, settings: {mesh.shards: 128, workload.batch: 10}}

- table: "MosaicML, A100 40 GB, 760M"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 1536, workload.depth: 24, workload.heads: 12, workload.hidden: 6144, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  parameters: 760470528
  rows:
    - {run: 8 GPUs, tokens: 30173, settings: {mesh.shards: 8, workload.batch: 12}}
    - {run: 16 GPUs, tokens: 29607, settings: {mesh.shards: 16, workload.batch: 12}}
    - {run: 32 GPUs, tokens: 29648, settings: {mesh.shards: 32, workload.batch: 12}}
    - {run: 64 GPUs, tokens: 29344, settings: {mesh.shards: 64, workload.batch: 12}}
    - {run: 128 GPUs, tokens: 28940, settings: {mesh.shards: 128, workload.batch: 12}}

- table: "MosaicML, A100 40 GB, 350M"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 1024, workload.depth: 24, workload.heads: 16, workload.hidden: 4096, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  parameters: 355985408
  rows:
    - {run: 8 GPUs, tokens: 55995, settings: {mesh.shards: 8, workload.batch: 16}}
    - {run: 16 GPUs, tokens: 55413, settings: {mesh.shards: 16, workload.batch: 18}}
    - {run: 32 GPUs, tokens: 53811, settings: {mesh.shards: 32, workload.batch: 18}}
    - {run: 64 GPUs, tokens: 52689, settings: {mesh.shards: 64, workload.batch: 18}}
    - {run: 128 GPUs, tokens: 51934, settings: {mesh.shards: 128, workload.batch: 18}}

- table: "MosaicML, A100 40 GB, 125M"
  source: *mosaic
  software: fused
  attention_kernel: flash1
  date: 2023-05-03
  stated: *said_A10040
  assumed: *guess_A10040
  model: gpt2-1.5b
  settings:
    {workload.width: 768, workload.depth: 12, workload.heads: 12, workload.hidden: 3072, workload.vocabulary: 50368, workload.context: 2048, workload.window: 2048,
    wire.grads: bf16, compute.device: a100, network.bandwidth: 200Gbit/s, network.server_bandwidth: 1920Gbit/s, network.collectives: nccl(gpu=a100)}
  parameters: 125311488
  rows:
    - {run: 8 GPUs, tokens: 136334, settings: {mesh.shards: 8, workload.batch: 26}}
    - {run: 16 GPUs, tokens: 130535, settings: {mesh.shards: 16, workload.batch: 26}}
    - {run: 32 GPUs, tokens: 127122, settings: {mesh.shards: 32, workload.batch: 26}}
    - {run: 64 GPUs, tokens: 125234, settings: {mesh.shards: 64, workload.batch: 26}}
    - {run: 128 GPUs, tokens: 123936, settings: {mesh.shards: 128, workload.batch: 26}}
