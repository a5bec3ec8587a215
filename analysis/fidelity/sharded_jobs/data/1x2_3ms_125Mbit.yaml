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
      forward: 0.017264884000000258
      backward: 0.021959830999997543
      optimizer: 0.007930481999999905
    ranks_per_core: 1.0
    measured:
      seconds:
      - 0.43465879450002376
      - 0.4789828459998944
      - 0.45962892599993665
      - 0.41918923349999204
      - 0.42257455999993
      - 0.46962019449995296
      - 0.4662998349999725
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
      step_seconds: 0.45962892599993665
      step_bytes: 4010112.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.4607884118626795
      - 0.4607884118626795
      - 0.4607884118626795
      - 0.4607884118626795
      - 0.4607884118626795
      - 0.4607884118626795
      - 0.4607884118626795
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
      step_seconds: 0.4607884118626795
      step_bytes: 4005792.0
    step_error: 0.002522656423810554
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
      forward: 0.018885767999998748
      backward: 0.02283796700000007
      optimizer: 0.027506290999999017
    ranks_per_core: 1.0
    measured:
      seconds:
      - 0.5500360365000461
      - 0.5906964495000011
      - 0.5857967880000388
      - 0.5497988459999306
      - 0.5791029500001059
      - 0.5921841665000329
      - 0.5923527884999658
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
      step_seconds: 0.5857967880000388
      step_bytes: 4924608.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.5583520710525217
      - 0.5583520710525217
      - 0.5583520710525216
      - 0.5583520710525218
      - 0.5583520710525218
      - 0.5583520710525218
      - 0.5583520710525218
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
      step_seconds: 0.5583520710525218
      step_bytes: 4919712.0
    step_error: -0.046850234603053376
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
      forward: 0.01670757700000003
      backward: 0.020724598999997568
      optimizer: 0.017658478999998728
    ranks_per_core: 1.0
    measured:
      seconds:
      - 0.5558221350000849
      - 0.47670225799993204
      - 0.5560222969999131
      - 0.5246880854999745
      - 0.5647461080000085
      - 0.5507322490000206
      - 0.5316874134999807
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
      step_seconds: 0.5507322490000206
      step_bytes: 4287184.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.5320150879563776
      - 0.5320150879563776
      - 0.5320150879563776
      - 0.5320150879563776
      - 0.5320150879563776
      - 0.5320150879563776
      - 0.5320150879563776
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
      step_seconds: 0.5320150879563776
      step_bytes: 4280416.0
    step_error: -0.033985954295627674
    loss_error: 8.679146701012943e-08
job:
  ranks: 2
  hosts: 2
  backend: gloo
  device: cpu
links:
  median_error: 0.06138319687542987
  comparisons:
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.013412242999947921
    predicted: 0.012388342487883685
    size_bytes: 2048
    error: -0.07634073674837327
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.013515572499954942
    predicted: 0.012785369951534734
    size_bytes: 8192
    error: -0.05402675679647617
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.013348318999987896
    predicted: 0.014373479806138935
    size_bytes: 32768
    error: 0.07680074218723476
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.019392860999914774
    predicted: 0.020725919224555737
    size_bytes: 131072
    error: 0.06873963695438357
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.04494437300002119
    predicted: 0.04613567689822294
    size_bytes: 524288
    error: 0.026506185728771614
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.14942026050005097
    predicted: 0.14777470759289174
    size_bytes: 2097152
    error: -0.011012916867178646
  notes: []
network:
  topology: star
  collectives: gloo
  bandwidth: 123.8Mbit/s
  latency: 1.532ms
