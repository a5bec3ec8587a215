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
      forward: 0.038025555499999086
      backward: 0.05054547049999947
      optimizer: 0.022971455500000015
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.49197231499999816
      - 0.45557616550001967
      - 0.42208504225004617
      - 0.46590087375011535
      - 0.4030928207500324
      - 0.4140965992500014
      - 0.3873461912500602
      losses:
      - 5.4989858865737915
      - 4.908226013183594
      - 4.58795428276062
      - 4.208481192588806
      - 3.8626498579978943
      - 3.6872551441192627
      - 3.6281142234802246
      sent_bytes:
      - 5040913.0
      - 5040891.75
      - 5040865.25
      - 5040889.5
      - 5040864.5
      - 5040864.0
      - 5040864.0
      step_seconds: 0.4140965992500014
      step_bytes: 5040864.5
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 0.4054124724228428
      - 0.4054124724228428
      - 0.40541247242284284
      - 0.40541247242284273
      - 0.40541247242284295
      - 0.40541247242284273
      - 0.40541247242284273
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
      step_seconds: 0.40541247242284273
      step_bytes: 5035968.0
    step_error: -0.02097125850076309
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
      forward: 0.0383926820000009
      backward: 0.05212236150000127
      optimizer: 0.06423588450000128
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.5890622679999638
      - 0.5483799057500391
      - 0.5375231014999713
      - 0.537185012000009
      - 0.5134847337500332
      - 0.5480231874999504
      - 0.5309681777499691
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
      - 5955388.25
      - 5955360.75
      - 5955384.5
      - 5955361.5
      - 5955360.0
      - 5955360.0
      step_seconds: 0.537185012000009
      step_bytes: 5955360.75
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 0.4909915964489888
      - 0.4909915964489888
      - 0.4909915964489888
      - 0.4909915964489888
      - 0.49099159644898904
      - 0.49099159644898904
      - 0.49099159644898904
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
      step_seconds: 0.49099159644898904
      step_bytes: 5949888.0
    step_error: -0.08599163141025834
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
      forward: 0.04647004049999737
      backward: 0.05054204249999916
      optimizer: 0.0661858054999982
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.5935912790000089
      - 0.583119515500016
      - 0.5609544027499851
      - 0.5988953014999652
      - 0.5973890129999972
      - 0.5483259987499878
      - 0.6001230924999845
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
      - 4603681.0
      - 4603657.0
      - 4603656.0
      - 4603656.0
      step_seconds: 0.5973890129999972
      step_bytes: 4603657.0
    notes: []
    overrides:
      mesh.gradient_sync: once
    predicted:
      seconds:
      - 0.5237756313139131
      - 0.5237756313139131
      - 0.523775631313913
      - 0.5237756313139132
      - 0.5237756313139132
      - 0.5237756313139132
      - 0.5237756313139132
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
      step_seconds: 0.5237756313139132
      step_bytes: 4593792.0
    step_error: -0.1232252018101383
    loss_error: 8.671364812121874e-08
job:
  ranks: 4
  hosts: 4
  backend: gloo
  device: cpu
links:
  median_error: 0.0415499447758223
  comparisons:
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.044195372999979554
    predicted: 0.03967593343419062
    size_bytes: 4096
    error: -0.10226046889096352
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.04096357299999909
    predicted: 0.04004773373676248
    size_bytes: 16384
    error: -0.02235740674370934
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.039878005999980815
    predicted: 0.04153493494704993
    size_bytes: 65536
    error: 0.0415499447758223
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.045738163999999415
    predicted: 0.0474837397881997
    size_bytes: 262144
    error: 0.03816453559876831
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.0679832137500398
    predicted: 0.07127895915279879
    size_bytes: 1048576
    error: 0.0484788114736201
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.18346604650008658
    predicted: 0.20354575491679275
    size_bytes: 4194304
    error: 0.10944645507852435
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.7941495152500693
    predicted: 0.774631019667171
    size_bytes: 16777216
    error: -0.02457785997231532
  notes: []
network:
  topology: star
  collectives: gloo
  bandwidth: 264.4Mbit/s
  latency: 1.648ms
