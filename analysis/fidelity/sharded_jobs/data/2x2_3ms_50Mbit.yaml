machine:
  versions:
    python: 3.11.7
    simdist: 0.8.0
    torch: 2.13.0+cpu
    numpy: 2.4.6
    ray: 2.60.0
    pyarrow: 26.0.1
    networkx: 3.6.1
    pydantic: 2.14.3
  git_revision: a184b75474d60357ab4b09769d08a3929d4b9571
  host:
    name: vm
    platform: Linux-7.3.0-fc-v793-x86_64-with-glibc2.36
    processor: x86_64
    cpus: 2
skipped: {}
methods:
  AdamW:
    window:
      warmup: 2
      period: 1
      periods: 5
    scenario:
      name: run
      label: AdamW
      seed: 0
      steps: 100
      dtype: float32
      precision:
        param_dtype: null
        reduce_dtype: null
        output_dtype: null
      workload:
        name: decoder
        width: 112
        depth: 3
        heads: 4
        kv_heads: null
        hidden: 304
        vocabulary: 256
        context: 48
        batch: 4
        norm: rms
        positions: rotary
        window: null
        rotary_base: 10000.0
        mlp: swiglu
        biases: false
        tied: false
        attention: fused
        corpus: torch
        format: auto
        parts: auto
        field: text
        validation_batches: 4
        repeat: false
        partition: null
      mesh:
        replicas: 2
        shards: 2
        stages: 1
        split_at: null
        workers: null
        reshard_after_forward: null
        gradient_sync: null
        matrix_batches: null
      optimizer:
        name: adamw
        lr: 0.003
        weight_decay: 0.0
        betas:
        - 0.9
        - 0.95
        eps: 1.0e-08
      schedule:
        name: every_step
      lr_schedule:
        warmup: 0
        shape: constant
        final: 0.0
        decay_fraction: null
        milestones: []
        gamma: 0.1
        scaling: none
        reference_batch: null
        warmup_from: zero
      accumulate: 1
      accumulate_sync: last
      clip_grad_norm: null
      clip_grad_scope: global
      activation_checkpointing: none
      weight_decay_groups: {}
      wire:
        params: null
        grads: null
        factors: null
        statistics: null
        vectors: null
        outer: null
        activations: null
        activation_grads: null
      compression:
        replicas: null
        shards: null
      attack: null
      network:
        speed: null
        duplex: full
        mtu: null
        header_bytes: 52
        frame_bytes: 38
        message_overhead: 0s
        initial_window: null
        window: null
        parallel_connections: null
        host_bandwidth_per_worker: null
        host_bandwidth_shared: null
        host_latency: 0s
        jitter: null
        trace: null
        outages: []
        host_count: null
        workers_per_host: 1
        placement: packed
        topology: star
        bandwidth: 1Gbit/s
        upload: null
        latency: 5.0e-05
        routing: shortest
        ecmp_seed: 0
        collectives: ring
        mode: simulated
      compute:
        device: h100
        software: unknown
        fit: 3
        mfu: 0.4
        peak_flops: null
        peaks: {}
        mbu: 0.8
        peak_memory: null
        memory: null
        products: null
        factorisation: null
        launch: null
        contention: null
        tf32: false
        speeds: {}
        groups: []
        profile: null
        codec: priced
        stragglers: null
      overlap:
        policy: none
      engine:
        name: inline
        actors: null
        workers_per_actor: null
        block: inline
        device: cpu
        deterministic: false
        threads: null
        retries: null
        ports: null
        other_arithmetic: warn
        chunk: null
        lockstep: null
      evaluation:
        every: 0
        ema: null
        of: mean
        swa: null
      diagnostics:
        every: 0
      checkpoint:
        every: null
        every_seconds: 600.0
        keep: 2
        save_model: null
    profile:
      forward: 0.04953199900000005
      backward: 0.062446742500001484
      optimizer: 0.03141794599999992
    ranks_per_core: 2.0
    measured:
      seconds:
      - 1.2241044329999795
      - 1.1903154359999917
      - 1.1632985202500095
      - 1.1903001654999343
      - 1.1806593860001158
      - 1.1553538480000043
      - 1.1544103737500109
      losses:
      - 5.4989858865737915
      - 4.908226013183594
      - 4.58795428276062
      - 4.208481192588806
      - 3.8626498579978943
      - 3.6872551441192627
      - 3.6281142234802246
      sent_bytes:
      - 5040914.0
      - 5040890.5
      - 5040865.5
      - 5040888.75
      - 5040865.25
      - 5040864.0
      - 5040864.0
      step_seconds: 1.1632985202500095
      step_bytes: 5040865.25
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 1.2211140000884029
      - 1.2211140000884029
      - 1.2211140000884027
      - 1.221114000088403
      - 1.221114000088403
      - 1.221114000088403
      - 1.221114000088403
      losses:
      - 5.49898624420166
      - 4.908226013183594
      - 4.587954521179199
      - 4.2084808349609375
      - 3.862649917602539
      - 3.6872551441192627
      - 3.6281142234802246
      sent_bytes:
      - 5035968.0
      - 5035968.0
      - 5035968.0
      - 5035968.0
      - 5035968.0
      - 5035968.0
      - 5035968.0
      step_seconds: 1.221114000088403
      step_bytes: 5035968.0
    step_error: 0.049699607479916974
    loss_error: 6.503523609091405e-08
  Muon:
    window:
      warmup: 2
      period: 1
      periods: 5
    scenario:
      name: run
      label: Muon
      seed: 0
      steps: 100
      dtype: float32
      precision:
        param_dtype: null
        reduce_dtype: null
        output_dtype: null
      workload:
        name: decoder
        width: 112
        depth: 3
        heads: 4
        kv_heads: null
        hidden: 304
        vocabulary: 256
        context: 48
        batch: 4
        norm: rms
        positions: rotary
        window: null
        rotary_base: 10000.0
        mlp: swiglu
        biases: false
        tied: false
        attention: fused
        corpus: torch
        format: auto
        parts: auto
        field: text
        validation_batches: 4
        repeat: false
        partition: null
      mesh:
        replicas: 2
        shards: 2
        stages: 1
        split_at: null
        workers: null
        reshard_after_forward: null
        gradient_sync: null
        matrix_batches: null
      optimizer:
        name: muon
        lr: 0.02
        weight_decay: 0.0
        scale: spectral_clipped
        auxiliary:
          name: adamw
          lr: 0.001
          weight_decay: 0.0
          betas:
          - 0.9
          - 0.95
          eps: 1.0e-08
        mu: 0.95
        convention: ema
        nesterov: true
        kernel: newton_schulz
        coefficients: jordan
        ns_steps: 5
        ns_dtype: same
        symmetric_kernels: false
        form: owner
        returns: updates
      schedule:
        name: every_step
      lr_schedule:
        warmup: 0
        shape: constant
        final: 0.0
        decay_fraction: null
        milestones: []
        gamma: 0.1
        scaling: none
        reference_batch: null
        warmup_from: zero
      accumulate: 1
      accumulate_sync: last
      clip_grad_norm: null
      clip_grad_scope: global
      activation_checkpointing: none
      weight_decay_groups: {}
      wire:
        params: null
        grads: null
        factors: null
        statistics: null
        vectors: null
        outer: null
        activations: null
        activation_grads: null
      compression:
        replicas: null
        shards: null
      attack: null
      network:
        speed: null
        duplex: full
        mtu: null
        header_bytes: 52
        frame_bytes: 38
        message_overhead: 0s
        initial_window: null
        window: null
        parallel_connections: null
        host_bandwidth_per_worker: null
        host_bandwidth_shared: null
        host_latency: 0s
        jitter: null
        trace: null
        outages: []
        host_count: null
        workers_per_host: 1
        placement: packed
        topology: star
        bandwidth: 1Gbit/s
        upload: null
        latency: 5.0e-05
        routing: shortest
        ecmp_seed: 0
        collectives: ring
        mode: simulated
      compute:
        device: h100
        software: unknown
        fit: 3
        mfu: 0.4
        peak_flops: null
        peaks: {}
        mbu: 0.8
        peak_memory: null
        memory: null
        products: null
        factorisation: null
        launch: null
        contention: null
        tf32: false
        speeds: {}
        groups: []
        profile: null
        codec: priced
        stragglers: null
      overlap:
        policy: none
      engine:
        name: inline
        actors: null
        workers_per_actor: null
        block: inline
        device: cpu
        deterministic: false
        threads: null
        retries: null
        ports: null
        other_arithmetic: warn
        chunk: null
        lockstep: null
      evaluation:
        every: 0
        ema: null
        of: mean
        swa: null
      diagnostics:
        every: 0
      checkpoint:
        every: null
        every_seconds: 600.0
        keep: 2
        save_model: null
    profile:
      forward: 0.052033448499999135
      backward: 0.06384679950000338
      optimizer: 0.07592569349999767
    ranks_per_core: 2.0
    measured:
      seconds:
      - 1.4820515802500722
      - 1.5509248410000964
      - 1.4477688272500018
      - 1.5277759472501202
      - 1.5118642615000226
      - 1.4670785884999304
      - 1.4491386375001412
      losses:
      - 5.4989858865737915
      - 5.143046140670776
      - 4.978206992149353
      - 4.717745065689087
      - 4.494858622550964
      - 4.391369938850403
      - 4.365110278129578
      sent_bytes:
      - 5955410.0
      - 5955386.5
      - 5955361.5
      - 5955385.0
      - 5955361.0
      - 5955360.0
      - 5955360.0
      step_seconds: 1.4670785884999304
      step_bytes: 5955361.0
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 1.4401628274377898
      - 1.4401628274377898
      - 1.4401628274377893
      - 1.4401628274377902
      - 1.4401628274377902
      - 1.4401628274377902
      - 1.4401628274377902
      losses:
      - 5.49898624420166
      - 5.1430463790893555
      - 4.978207111358643
      - 4.717744827270508
      - 4.494858741760254
      - 4.391369819641113
      - 4.365110397338867
      sent_bytes:
      - 5949888.0
      - 5949888.0
      - 5949888.0
      - 5949888.0
      - 5949888.0
      - 5949888.0
      - 5949888.0
      step_seconds: 1.4401628274377902
      step_bytes: 5949888.0
    step_error: -0.018346502548075017
    loss_error: 6.503523609091405e-08
  Orth-Dion:
    window:
      warmup: 2
      period: 1
      periods: 5
    scenario:
      name: run
      label: Orth-Dion
      seed: 0
      steps: 100
      dtype: float32
      precision:
        param_dtype: null
        reduce_dtype: null
        output_dtype: null
      workload:
        name: decoder
        width: 112
        depth: 3
        heads: 4
        kv_heads: null
        hidden: 304
        vocabulary: 256
        context: 48
        batch: 4
        norm: rms
        positions: rotary
        window: null
        rotary_base: 10000.0
        mlp: swiglu
        biases: false
        tied: false
        attention: fused
        corpus: torch
        format: auto
        parts: auto
        field: text
        validation_batches: 4
        repeat: false
        partition: null
      mesh:
        replicas: 2
        shards: 2
        stages: 1
        split_at: null
        workers: null
        reshard_after_forward: null
        gradient_sync: null
        matrix_batches: null
      optimizer:
        name: orth_dion
        lr: 0.02
        weight_decay: 0.0
        scale: spectral
        auxiliary:
          name: adamw
          lr: 0.001
          weight_decay: 0.0
          betas:
          - 0.9
          - 0.95
          eps: 1.0e-08
        rank: null
        rank_fraction: 0.125
        rank_multiple: 1
        left_factor: householder
        cqr_warmup: 150
        left_side: columns
        state_dtype: same
        average_buffers_every: 0
        cleared: average
        right_factor: qr_pos
        orthonormalization: gram
        gram_passes: 2
        tau: null
        block: null
        signs: fixed
        error_feedback: code
        beta: 0.5
        form: momentum
      schedule:
        name: every_step
      lr_schedule:
        warmup: 0
        shape: constant
        final: 0.0
        decay_fraction: null
        milestones: []
        gamma: 0.1
        scaling: none
        reference_batch: null
        warmup_from: zero
      accumulate: 1
      accumulate_sync: last
      clip_grad_norm: null
      clip_grad_scope: global
      activation_checkpointing: none
      weight_decay_groups: {}
      wire:
        params: null
        grads: null
        factors: null
        statistics: null
        vectors: null
        outer: null
        activations: null
        activation_grads: null
      compression:
        replicas: null
        shards: null
      attack: null
      network:
        speed: null
        duplex: full
        mtu: null
        header_bytes: 52
        frame_bytes: 38
        message_overhead: 0s
        initial_window: null
        window: null
        parallel_connections: null
        host_bandwidth_per_worker: null
        host_bandwidth_shared: null
        host_latency: 0s
        jitter: null
        trace: null
        outages: []
        host_count: null
        workers_per_host: 1
        placement: packed
        topology: star
        bandwidth: 1Gbit/s
        upload: null
        latency: 5.0e-05
        routing: shortest
        ecmp_seed: 0
        collectives: ring
        mode: simulated
      compute:
        device: h100
        software: unknown
        fit: 3
        mfu: 0.4
        peak_flops: null
        peaks: {}
        mbu: 0.8
        peak_memory: null
        memory: null
        products: null
        factorisation: null
        launch: null
        contention: null
        tf32: false
        speeds: {}
        groups: []
        profile: null
        codec: priced
        stragglers: null
      overlap:
        policy: none
      engine:
        name: inline
        actors: null
        workers_per_actor: null
        block: inline
        device: cpu
        deterministic: false
        threads: null
        retries: null
        ports: null
        other_arithmetic: warn
        chunk: null
        lockstep: null
      evaluation:
        every: 0
        ema: null
        of: mean
        swa: null
      diagnostics:
        every: 0
      checkpoint:
        every: null
        every_seconds: 600.0
        keep: 2
        save_model: null
    profile:
      forward: 0.04059384949999956
      backward: 0.050299903000001756
      optimizer: 0.05787189200000231
    ranks_per_core: 2.0
    measured:
      seconds:
      - 1.1883765459999722
      - 1.139597480500015
      - 1.1051523674999544
      - 1.1284834660000342
      - 1.1167591399999992
      - 1.079800317250033
      - 1.1145170945000018
      losses:
      - 5.4989858865737915
      - 5.158393025398254
      - 4.993450164794922
      - 4.734012603759766
      - 4.516124248504639
      - 4.417176246643066
      - 4.397208213806152
      sent_bytes:
      - 4603705.0
      - 4603684.0
      - 4603657.0
      - 4603681.75
      - 4603656.25
      - 4603656.0
      - 4603656.0
      step_seconds: 1.1145170945000018
      step_bytes: 4603656.25
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 1.238127992449084
      - 1.238127992449084
      - 1.2381279924490838
      - 1.2381279924490842
      - 1.2381279924490842
      - 1.2381279924490842
      - 1.2381279924490842
      losses:
      - 5.49898624420166
      - 5.158392906188965
      - 4.993450164794922
      - 4.734012603759766
      - 4.516124725341797
      - 4.417176246643066
      - 4.397208213806152
      sent_bytes:
      - 4593792.0
      - 4593792.0
      - 4593792.0
      - 4593792.0
      - 4593792.0
      - 4593792.0
      - 4593792.0
      step_seconds: 1.2381279924490842
      step_bytes: 4593792.0
    step_error: 0.11090982682911399
    loss_error: 8.671364812121874e-08
job:
  ranks: 4
  hosts: 4
  backend: gloo
  device: cpu
links:
  median_error: 0.043139518989011305
  comparisons:
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.041449820500019996
    predicted: 0.03822211355829461
    size_bytes: 4096
    error: -0.07787022724800052
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.04251319600007264
    predicted: 0.04020845423317841
    size_bytes: 16384
    error: -0.05421238541770157
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.042065048000040406
    predicted: 0.04815381693271368
    size_bytes: 65536
    error: 0.1447465109909638
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.07745165249991715
    predicted: 0.07993526773085471
    size_bytes: 262144
    error: 0.03206665256032104
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.26689250850006374
    predicted: 0.26677160638512826
    size_bytes: 1048576
    error: -0.0004529992828009588
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 1.0316267029999153
    predicted: 1.029526425540513
    size_bytes: 4194304
    error: -0.002035889002577007
  notes: []
network:
  topology: star
  collectives: gloo
  bandwidth: 49.49Mbit/s
  latency: 1.565ms
