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
        replicas: 1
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
      forward: 0.01694108399999905
      backward: 0.02184185499999991
      optimizer: 0.007260170000000343
    ranks_per_core: 1.0
    measured:
      seconds:
      - 0.9785410160000083
      - 0.9294263150001143
      - 1.0347422434999771
      - 0.8603536735000716
      - 0.9436475589999418
      - 0.8673310929999616
      - 0.855051152499982
      losses:
      - 5.494055509567261
      - 4.940214157104492
      - 4.657567501068115
      - 4.1512250900268555
      - 4.086816787719727
      - 3.83700692653656
      - 3.6463183164596558
      sent_bytes:
      - 4010112.0
      - 4010112.0
      - 4010112.0
      - 4010112.0
      - 4010112.0
      - 4010112.0
      - 4010112.0
      step_seconds: 0.8673310929999616
      step_bytes: 4010112.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 1.0083496460884565
      - 1.0083496460884565
      - 1.0083496460884565
      - 1.0083496460884565
      - 1.0083496460884565
      - 1.0083496460884565
      - 1.0083496460884565
      losses:
      - 5.49405574798584
      - 4.940214157104492
      - 4.657567501068115
      - 4.1512250900268555
      - 4.086816787719727
      - 3.8370070457458496
      - 3.6463184356689453
      sent_bytes:
      - 4005792.0
      - 4005792.0
      - 4005792.0
      - 4005792.0
      - 4005792.0
      - 4005792.0
      - 4005792.0
      step_seconds: 1.0083496460884565
      step_bytes: 4005792.0
    step_error: 0.16258906688186858
    loss_error: 4.3395733505064714e-08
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
        replicas: 1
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
      forward: 0.020876474999999672
      backward: 0.02499713300000117
      optimizer: 0.026070702000000168
    ranks_per_core: 1.0
    measured:
      seconds:
      - 1.2426746929999126
      - 1.251389124500065
      - 1.1916255950001187
      - 1.197036073500044
      - 1.2639926914999933
      - 1.339166672000033
      - 1.2784325140000874
      losses:
      - 5.494055509567261
      - 5.208232879638672
      - 5.051663398742676
      - 4.683004856109619
      - 4.757381916046143
      - 4.53767728805542
      - 4.436203718185425
      sent_bytes:
      - 4924608.0
      - 4924608.0
      - 4924608.0
      - 4924608.0
      - 4924608.0
      - 4924608.0
      - 4924608.0
      step_seconds: 1.2639926914999933
      step_bytes: 4924608.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 1.2128349425904426
      - 1.2128349425904426
      - 1.2128349425904426
      - 1.2128349425904426
      - 1.2128349425904421
      - 1.2128349425904421
      - 1.2128349425904421
      losses:
      - 5.49405574798584
      - 5.208232879638672
      - 5.051663398742676
      - 4.683004856109619
      - 4.757381916046143
      - 4.53767728805542
      - 4.436203956604004
      sent_bytes:
      - 4919712.0
      - 4919712.0
      - 4919712.0
      - 4919712.0
      - 4919712.0
      - 4919712.0
      - 4919712.0
      step_seconds: 1.2128349425904421
      step_bytes: 4919712.0
    step_error: -0.0404731366356571
    loss_error: 4.3395733505064714e-08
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
        replicas: 1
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
      forward: 0.02075343700000154
      backward: 0.024433440999999334
      optimizer: 0.022214224999999033
    ranks_per_core: 1.0
    measured:
      seconds:
      - 1.1986518869999827
      - 1.1786005224998917
      - 1.0230361024999866
      - 1.139570713499893
      - 1.182241705000024
      - 1.1198119489999954
      - 1.1376453689999835
      losses:
      - 5.494055509567261
      - 5.225976943969727
      - 5.056491136550903
      - 4.683255195617676
      - 4.77054238319397
      - 4.554615020751953
      - 4.469020366668701
      sent_bytes:
      - 4287184.0
      - 4287184.0
      - 4287184.0
      - 4287184.0
      - 4287184.0
      - 4287184.0
      - 4287184.0
      step_seconds: 1.1376453689999835
      step_bytes: 4287184.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 1.160229545681477
      - 1.160229545681477
      - 1.160229545681477
      - 1.160229545681477
      - 1.160229545681477
      - 1.160229545681477
      - 1.1602295456814762
      losses:
      - 5.49405574798584
      - 5.225976943969727
      - 5.056490898132324
      - 4.683255195617676
      - 4.770542144775391
      - 4.554615020751953
      - 4.469020843505859
      sent_bytes:
      - 4280416.0
      - 4280416.0
      - 4280416.0
      - 4280416.0
      - 4280416.0
      - 4280416.0
      - 4280416.0
      step_seconds: 1.160229545681477
      step_bytes: 4280416.0
    step_error: 0.019851684274287962
    loss_error: 8.679146701012943e-08
job:
  ranks: 2
  hosts: 2
  backend: gloo
  device: cpu
links:
  median_error: 0.056447887037585354
  comparisons:
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.025591507500053012
    predicted: 0.02330895041650139
    size_bytes: 2048
    error: -0.08919197446836191
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.02542653749992496
    predicted: 0.024283801666005553
    size_bytes: 8192
    error: -0.0449426444289861
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.025776937499927044
    predicted: 0.028183206664022215
    size_bytes: 32768
    error: 0.09334969152568973
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.04099508250010331
    predicted: 0.04378082665608886
    size_bytes: 131072
    error: 0.0679531296461846
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.10443205700005365
    predicted: 0.10617130662435542
    size_bytes: 524288
    error: 0.016654365280776684
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.35888727950009525
    predicted: 0.3557332264974217
    size_bytes: 2097152
    error: -0.008788422390080153
  notes: []
network:
  topology: star
  collectives: gloo
  bandwidth: 50.42Mbit/s
  latency: 2.873ms
