# GPT-2 Large on one to four A100s, in one server or in several with one NIC each. Step time is the second epoch's
# duration divided by its step count (35,452 samples, batch size 16 per GPU).

- table: "Baskerville, GPT-2 Large by DDP, in one server or in several"
  source: "tomaslaz/scale-ops, _posts/2025-03-14-net_1.md and 2025-03-14-net_2.md at 78d9067449ff"
  software: eager
  date: 2025-03-14
  stated: "DDP by Lightning on servers of 4 A100 (NVLink) with one InfiniBand card of 200 Gbit/s; minGPT's 36 blocks of width 1,280 (708 million parameters), characters of Shakespeare, batch 16, bfloat16"
  assumed:
    - "sequences of 128 characters, lightning-GPT's default: these make the 2,216 steps that the source counts"
    - "gradients summed in float32, as Lightning's bf16 has them; with 24 GiB in use on one GPU they are no smaller"
    - "107 Gbit/s between servers: what the source's own all-reduce reached on four (1.32 GiB in 0.158 s)"
  model: gpt2-774m
  settings:
    {workload.vocabulary: 256, workload.context: 128, workload.batch: 16, compute.device: a100, mesh.shards: 1, overlap.policy: ddp, network.bandwidth: 107Gbit/s, network.cards: 1, network.server_size: 4}
  rows:
    - {run: one GPU, milliseconds: 224.9, settings: {mesh.replicas: 1}}
    - {run: 2 GPUs in one server, milliseconds: 240.8, settings: {mesh.replicas: 2}}
    - {run: 2 servers with one each, milliseconds: 366.5, settings: {mesh.replicas: 2, network.server_size: 1}}
    - {run: 4 GPUs in one server, milliseconds: 244.4, settings: {mesh.replicas: 4}}
    - {run: 4 servers with one each, milliseconds: 454.3, settings: {mesh.replicas: 4, network.server_size: 1}}
    - {run: 2 servers with two each, milliseconds: 1617, settings: {mesh.replicas: 4, network.server_size: 2}}
