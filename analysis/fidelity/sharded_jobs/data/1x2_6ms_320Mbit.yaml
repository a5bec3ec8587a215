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
      forward: 0.021535145000000533
      backward: 0.0271379009999988
      optimizer: 0.010907208999999973
    ranks_per_core: 1.0
    measured:
      seconds:
      - 0.42966335649998655
      - 0.3797703759998967
      - 0.395522124000081
      - 0.3938707180000165
      - 0.38230430849989716
      - 0.35790902749999987
      - 0.4233421780002118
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
      step_seconds: 0.3938707180000165
      step_bytes: 4010112.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.3841141086585359
      - 0.3841141086585359
      - 0.384114108658536
      - 0.3841141086585358
      - 0.3841141086585358
      - 0.3841141086585358
      - 0.3841141086585358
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
      step_seconds: 0.3841141086585358
      step_bytes: 4005792.0
    step_error: -0.024771095934784104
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
      forward: 0.02117631499999817
      backward: 0.02797114500000042
      optimizer: 0.030484609000000162
    ranks_per_core: 1.0
    measured:
      seconds:
      - 0.49415775350007607
      - 0.488060151000127
      - 0.47685891349988196
      - 0.46602227950006636
      - 0.4614194565001526
      - 0.489251417000105
      - 0.4350231015000645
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
      step_seconds: 0.46602227950006636
      step_bytes: 4924608.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.45605739319161137
      - 0.45605739319161137
      - 0.4560573931916113
      - 0.4560573931916114
      - 0.4560573931916114
      - 0.4560573931916112
      - 0.4560573931916112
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
      step_seconds: 0.4560573931916113
      step_bytes: 4919712.0
    step_error: -0.021382853882318753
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
      forward: 0.017869657999996846
      backward: 0.021416469000001825
      optimizer: 0.017626276999996193
    ranks_per_core: 1.0
    measured:
      seconds:
      - 0.4525824999998349
      - 0.44746001550015535
      - 0.44067608350019327
      - 0.46389093249990765
      - 0.45333674049993533
      - 0.44295245150010487
      - 0.4648275195002043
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
      step_seconds: 0.45333674049993533
      step_bytes: 4287184.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.4764573796097508
      - 0.4764573796097508
      - 0.47645737960975076
      - 0.4764573796097509
      - 0.4764573796097509
      - 0.47645737960975065
      - 0.47645737960975065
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
      step_seconds: 0.47645737960975076
      step_bytes: 4280416.0
    step_error: 0.051001026487105916
    loss_error: 8.679146701012943e-08
job:
  ranks: 2
  hosts: 2
  backend: gloo
  device: cpu
links:
  median_error: 0.013210333711071942
  comparisons:
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.02548260050002682
    predicted: 0.02482508710801394
    size_bytes: 2048
    error: -0.02580244477058713
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.0254321089998939
    predicted: 0.024996348432055754
    size_bytes: 8192
    error: -0.017134267859577168
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.02563088550004977
    predicted: 0.025681393728223
    size_bytes: 32768
    error: 0.001970600203146766
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.02810387249996893
    predicted: 0.02842157491289199
    size_bytes: 131072
    error: 0.011304577791669601
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.03985268750011528
    predicted: 0.03938229965156795
    size_bytes: 524288
    error: -0.011803165057462484
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.07841768900016177
    predicted: 0.08322519860627178
    size_bytes: 2097152
    error: 0.06130644332173696
  - name: all_reduce on 2 x 1 ranks
    unit: s
    measured: 0.26205867700014096
    predicted: 0.2585967944250871
    size_bytes: 8388608
    error: -0.013210333711071942
  notes: []
network:
  topology: star
  collectives: gloo
  bandwidth: 287Mbit/s
  latency: 3.096ms
