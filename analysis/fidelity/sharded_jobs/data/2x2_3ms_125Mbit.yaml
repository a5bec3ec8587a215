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
      forward: 0.05059335400000142
      backward: 0.06347834549999964
      optimizer: 0.02993098850000031
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.705061547750006
      - 0.6765532527500113
      - 0.6201593822500513
      - 0.6516090165000605
      - 0.6197200762500756
      - 0.6342544214999748
      - 0.6187865409999631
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
      - 5040891.0
      - 5040865.0
      - 5040888.75
      - 5040865.25
      - 5040864.0
      - 5040864.0
      step_seconds: 0.6201593822500513
      step_bytes: 5040865.0
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 0.644044319449633
      - 0.644044319449633
      - 0.644044319449633
      - 0.644044319449633
      - 0.644044319449633
      - 0.644044319449633
      - 0.644044319449633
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
      step_seconds: 0.644044319449633
      step_bytes: 5035968.0
    step_error: 0.038514191485619076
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
      forward: 0.037876301499999876
      backward: 0.04861765699999854
      optimizer: 0.05889094750000101
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.8516816967500631
      - 0.8024261460000162
      - 0.7334832687499784
      - 0.7845409719999452
      - 0.7856813965000242
      - 0.7508839582500286
      - 0.7838063302500018
      losses:
      - 5.4989858865737915
      - 5.143046140670776
      - 4.978206992149353
      - 4.717745065689087
      - 4.494858622550964
      - 4.391369938850403
      - 4.365110278129578
      sent_bytes:
      - 5955409.0
      - 5955388.0
      - 5955361.0
      - 5955384.5
      - 5955361.5
      - 5955360.0
      - 5955360.0
      step_seconds: 0.7838063302500018
      step_bytes: 5955361.0
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 0.7217977244092413
      - 0.7217977244092413
      - 0.7217977244092411
      - 0.7217977244092415
      - 0.7217977244092415
      - 0.7217977244092415
      - 0.7217977244092415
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
      step_seconds: 0.7217977244092415
      step_bytes: 5949888.0
    step_error: -0.07911215238716185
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
      forward: 0.045854839500000466
      backward: 0.056930292999998855
      optimizer: 0.061285053000000644
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.8138577105000309
      - 0.7608385174999626
      - 0.769244410749991
      - 0.8168309444999977
      - 0.8117708757499713
      - 0.7196329125000034
      - 0.7056650165000065
      losses:
      - 5.4989858865737915
      - 5.158393025398254
      - 4.993450164794922
      - 4.734012603759766
      - 4.516124248504639
      - 4.417176246643066
      - 4.397208213806152
      sent_bytes:
      - 4603705.5
      - 4603683.25
      - 4603657.25
      - 4603680.75
      - 4603657.25
      - 4603656.0
      - 4603656.0
      step_seconds: 0.769244410749991
      step_bytes: 4603657.25
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 0.7134559217817366
      - 0.7134559217817366
      - 0.7134559217817367
      - 0.7134559217817364
      - 0.7134559217817364
      - 0.7134559217817369
      - 0.7134559217817369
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
      step_seconds: 0.7134559217817367
      step_bytes: 4593792.0
    step_error: -0.07252374952437046
    loss_error: 8.671364812121874e-08
job:
  ranks: 4
  hosts: 4
  backend: gloo
  device: cpu
links:
  median_error: 0.03886744938818726
  comparisons:
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.04030263475004858
    predicted: 0.0378043701883702
    size_bytes: 4096
    error: -0.06198762381596834
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.0400258279999548
    predicted: 0.038609480753480765
    size_bytes: 16384
    error: -0.0353858325298263
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.040130436500078304
    predicted: 0.04182992301392302
    size_bytes: 65536
    error: 0.04234906624654822
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.05086449274995175
    predicted: 0.05471169205569207
    size_bytes: 262144
    error: 0.07563624638218713
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.11567050349992769
    predicted: 0.11556615233415234
    size_bytes: 1048576
    error: -0.0009021415366746721
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.42585886500000925
    predicted: 0.42472860933660933
    size_bytes: 4194304
    error: -0.002654061606536917
  notes: []
network:
  topology: star
  collectives: gloo
  bandwidth: 122.1Mbit/s
  latency: 1.564ms
