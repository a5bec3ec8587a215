# diloco-measured: 30.8 million parameters on four single-L40S machines, rate-limited with `tc`. Times are the median
# step after warm-up in the raw files (for DiLoCo, the median of three such medians).

- table: "diloco-measured, DDP over limited links"
  source: "Adnan082/diloco-measured, experiments/01_cu_grid/raw_step_telemetry_ddp_localsgd/cu_grid-ddp-30m-bw*-r0.json at 07b7885b1144"
  date: 2026-08-16
  stated: &rig "4 x g6e.2xlarge (one L40S each), TCP, `tc tbf`; torchtitan's debug model with GPT-2's vocabulary, 4 sequences of 512 tokens, AdamW, float32"
  assumed: &links
    - "packets of 9,001 bytes, as AWS has them within a region"
    - "0.1 ms from machine to machine"
    - "without a limit 15 Gbit/s: what NCCL reached in the source's own probe (results/network)"
  model: llama3-8b
  settings: &debug
    {workload.width: 256, workload.depth: 6, workload.heads: 16, workload.kv_heads: 16, workload.hidden: 768, workload.vocabulary: 50257, workload.context: 512, workload.batch: 4, mesh.shards: 1,
    wire.params: fp32, compute.device: l40s, network.topology: star, network.latency: 50us, network.mtu: 9001, network.frame_bytes: 14, mesh.replicas: 4, overlap.policy: ddp}
  parameters: 30846720
  rows:
    - {run: "one GPU: its passes and its update, not synchronised", milliseconds: 25.2, settings: {mesh.replicas: 1, overlap.policy: none, network.bandwidth: 15Gbit/s}}
    - {run: no limit, milliseconds: 123.92, settings: {network.bandwidth: 15Gbit/s}}
    - {run: 5 Gbit/s, milliseconds: 419.99, settings: {network.bandwidth: 5Gbit/s}}
    - {run: 1 Gbit/s, milliseconds: 1992.76, settings: {network.bandwidth: 1Gbit/s}}
    - {run: 200 Mbit/s, milliseconds: 11321.07, settings: {network.bandwidth: 200Mbit/s}}
    - {run: 50 Mbit/s, milliseconds: 53400.76, settings: {network.bandwidth: 50Mbit/s}}

- table: "diloco-measured, all parameters averaged after every step"
  source: "Adnan082/diloco-measured, experiments/01_cu_grid/raw_step_telemetry_*/cu_grid-*-30m-h1-bw*.json at 07b7885b1144"
  date: 2026-08-16
  stated: *rig
  assumed:
    - "H = 1: an all-reduce of each parameter after the step, which nothing hides, is what a step without overlap sends"
    - "packets of 9,001 bytes, as AWS has them within a region"
    - "0.1 ms from machine to machine"
  model: llama3-8b
  settings: *debug
  rows:
    - {run: "one GPU: an inner step", milliseconds: 26.6, settings: {mesh.replicas: 1, overlap.policy: none, network.bandwidth: 5Gbit/s}}
    - {run: "DiLoCo, 5 Gbit/s", milliseconds: 343.84, settings: {overlap.policy: none, network.bandwidth: 5Gbit/s}}
    - {run: "DiLoCo, 1 Gbit/s", milliseconds: 1531.31, settings: {overlap.policy: none, network.bandwidth: 1Gbit/s}}
    - {run: "DiLoCo, 200 Mbit/s", milliseconds: 8279.35, settings: {overlap.policy: none, network.bandwidth: 200Mbit/s}}
    - {run: "DiLoCo, 50 Mbit/s", milliseconds: 37925.57, settings: {overlap.policy: none, network.bandwidth: 50Mbit/s}}
    - {run: "LocalSGD, 5 Gbit/s", milliseconds: 339.24, settings: {overlap.policy: none, network.bandwidth: 5Gbit/s}}
    - {run: "LocalSGD, 1 Gbit/s", milliseconds: 1526.81, settings: {overlap.policy: none, network.bandwidth: 1Gbit/s}}
    - {run: "LocalSGD, 200 Mbit/s", milliseconds: 8247.64, settings: {overlap.policy: none, network.bandwidth: 200Mbit/s}}
    - {run: "LocalSGD, 50 Mbit/s", milliseconds: 37885.89, settings: {overlap.policy: none, network.bandwidth: 50Mbit/s}}
