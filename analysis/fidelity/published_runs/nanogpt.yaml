# Small GPTs with DDP on 8-H100 servers: an optimizer comparison, and strong scaling of a fixed batch.

- table: "modded-nanogpt, 124M, optimizers"
  software: fused
  source: "KellerJordan/modded-nanogpt, records/track_1_short/2024-10-29_Optimizers/*.txt at f411b3d346aa (last line: step_avg)"
  date: 2024-10-29
  stated: &speedrun "DDP on 8 H100; 64 sequences of 1,024 tokens a GPU; 12 blocks of width 768, 6 heads, vocabulary 50,304, tied head; autocast to bfloat16, compiled; embedding and head by Adam"
  assumed: &muon
    - squared ReLU costs what GELU does
    - "the source's Muon deals matrices out to the GPUs and sums all updates in bfloat16"
  model: gpt2-124m
  settings: &gpt
    {workload.norm: rms, workload.positions: rotary, workload.window: null, workload.biases: false, workload.vocabulary: 50304, workload.heads: 6, workload.context: 1024, workload.batch: 64,
    mesh.replicas: 8, mesh.shards: 1, overlap.policy: ddp}
  rows:
    - {run: AdamW, milliseconds: 138.61}
    - {run: Muon, milliseconds: 142.01, settings: {optimizer.name: muon, optimizer.form: owner}}
    - {run: SOAP, milliseconds: 301.02, not_priced: simdist has no such rule}
    - {run: Distributed Shampoo, milliseconds: 179.31, not_priced: simdist has no such rule}

- table: "modded-nanogpt, 1.5B, optimizers"
  software: fused
  source: "KellerJordan/modded-nanogpt, records/track_1_short/2024-10-20_ScaleUp1B/*.txt at f411b3d346aa (last line: step_avg)"
  date: 2024-10-20
  stated: "the same with 52 blocks of width 1,536 and 12 heads; 60 sequences a GPU and step, 10 at a time with AdamW and 12 with Muon"
  assumed: *muon
  model: gpt2-124m
  settings:
    {workload.norm: rms, workload.positions: rotary, workload.window: null, workload.biases: false, workload.vocabulary: 50304, workload.width: 1536, workload.depth: 52, workload.heads: 12, workload.hidden: 6144,
    workload.context: 1024, mesh.replicas: 8, mesh.shards: 1, overlap.policy: ddp}
  rows:
    - {run: AdamW, milliseconds: 1703.57, settings: {workload.batch: 10, accumulate: 6}}
    - {run: Muon, milliseconds: 1719.17, settings: {workload.batch: 12, accumulate: 5, optimizer.name: muon, optimizer.form: owner}}

- table: "Modal, nanoGPT 124M, one batch on 1 to 8 servers"
  software: fused
  source: "modal-labs/multinode-training-guide, nanoGPT/README.md at 59793e9; 8 servers: pull request 27 there"
  date: 2025-05-28
  stated: "DDP on servers of 8 H100 with RDMA (EFA); 768 sequences of 1,024 tokens a step, 12 at a time (train.py); bfloat16, compiled"
  assumed:
    - 400 Gbit/s for each GPU, as AWS's p5 has
    - "all rows were measured with the 64 micro-batches that train.py has since 2025-05-16"
  model: gpt2-124m
  settings: {workload.biases: false, workload.vocabulary: 50304, workload.batch: 12, mesh.shards: 1, overlap.policy: ddp}
  rows:
    - {run: 1 server, milliseconds: 231, settings: {mesh.replicas: 8, accumulate: 8}}
    - {run: 2 servers, milliseconds: 121, settings: {mesh.replicas: 16, accumulate: 4}}
    - {run: 4 servers, milliseconds: 63, settings: {mesh.replicas: 32, accumulate: 2}}
    - {run: 8 servers, milliseconds: 30, settings: {mesh.replicas: 64}}
