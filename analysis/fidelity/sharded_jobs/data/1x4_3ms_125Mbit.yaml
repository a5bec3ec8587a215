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
        shards: 4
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
      forward: 0.03443796499999907
      backward: 0.04416164049999827
      optimizer: 0.014658265000000448
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.6951694342499195
      - 0.6513964720000445
      - 0.6821133962500312
      - 0.6584730342499938
      - 0.6685444505000646
      - 0.6737598204999813
      - 0.6492759214999637
      losses:
      - 5.4989858865737915
      - 4.908226251602173
      - 4.587954521179199
      - 4.208481132984161
      - 3.8626497983932495
      - 3.6872551441192627
      - 3.62811416387558
      sent_bytes:
      - 6021648.0
      - 6021648.0
      - 6021648.0
      - 6021648.0
      - 6021648.0
      - 6021648.0
      - 6021648.0
      step_seconds: 0.6685444505000646
      step_bytes: 6021648.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.6335684183331949
      - 0.6335684183331949
      - 0.6335684183331949
      - 0.6335684183331949
      - 0.6335684183331951
      - 0.6335684183331951
      - 0.6335684183331951
      losses:
      - 5.49898624420166
      - 4.908226013183594
      - 4.587954521179199
      - 4.2084808349609375
      - 3.862649917602539
      - 3.6872551441192627
      - 3.6281142234802246
      sent_bytes:
      - 6008688.0
      - 6008688.0
      - 6008688.0
      - 6008688.0
      - 6008688.0
      - 6008688.0
      - 6008688.0
      step_seconds: 0.6335684183331951
      step_bytes: 6008688.0
    step_error: -0.05231668910078868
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
        replicas: 1
        shards: 4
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
      forward: 0.03710746200000026
      backward: 0.04851329249999914
      optimizer: 0.03813783450000141
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.7574107579999918
      - 0.745179912750018
      - 0.7656434940000736
      - 0.7358775307499741
      - 0.7786879410001006
      - 0.7896635192499843
      - 0.7615279224999654
      losses:
      - 5.4989858865737915
      - 5.143046140670776
      - 4.978206992149353
      - 4.717745065689087
      - 4.494858622550964
      - 4.391370058059692
      - 4.365110278129578
      sent_bytes:
      - 6708816.0
      - 6708816.0
      - 6708816.0
      - 6708816.0
      - 6708816.0
      - 6708816.0
      - 6708816.0
      step_seconds: 0.7656434940000736
      step_bytes: 6708816.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.731017359530601
      - 0.731017359530601
      - 0.7310173595306011
      - 0.7310173595306009
      - 0.7310173595306009
      - 0.7310173595306013
      - 0.7310173595306013
      losses:
      - 5.49898624420166
      - 5.1430463790893555
      - 4.978207111358643
      - 4.717744827270508
      - 4.494858741760254
      - 4.391369819641113
      - 4.365110397338867
      sent_bytes:
      - 6694128.0
      - 6694128.0
      - 6694128.0
      - 6694128.0
      - 6694128.0
      - 6694128.0
      - 6694128.0
      step_seconds: 0.7310173595306011
      step_bytes: 6694128.0
    step_error: -0.04522487912562234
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
        replicas: 1
        shards: 4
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
      forward: 0.039544495499996835
      backward: 0.05005883950000367
      optimizer: 0.041643735500002776
    ranks_per_core: 2.0
    measured:
      seconds:
      - 0.8830704357500281
      - 0.8656778214999576
      - 0.8286451660000012
      - 0.8725601820000293
      - 0.8852046459999201
      - 0.8552104657500195
      - 0.86983699474996
      losses:
      - 5.4989858865737915
      - 5.1583932638168335
      - 4.993450045585632
      - 4.734012722969055
      - 4.516124486923218
      - 4.417176246643066
      - 4.397208571434021
      sent_bytes:
      - 6399360.0
      - 6399360.0
      - 6399360.0
      - 6399360.0
      - 6399360.0
      - 6399360.0
      - 6399360.0
      step_seconds: 0.86983699474996
      step_bytes: 6399360.0
    notes: []
    overrides: {}
    predicted:
      seconds:
      - 0.838422877531892
      - 0.838422877531892
      - 0.838422877531892
      - 0.838422877531892
      - 0.838422877531892
      - 0.838422877531892
      - 0.838422877531892
      losses:
      - 5.49898624420166
      - 5.158392906188965
      - 4.993450164794922
      - 4.734012603759766
      - 4.516124725341797
      - 4.417176246643066
      - 4.397208213806152
      sent_bytes:
      - 6377112.0
      - 6377112.0
      - 6377112.0
      - 6377112.0
      - 6377112.0
      - 6377112.0
      - 6377112.0
      step_seconds: 0.838422877531892
      step_bytes: 6377112.0
    step_error: -0.03611494729204767
    loss_error: 6.503523609091405e-08
job:
  ranks: 4
  hosts: 4
  backend: gloo
  device: cpu
links:
  median_error: 0.03708175414285525
  comparisons:
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.0399633300000346
    predicted: 0.037371931316435
    size_bytes: 4096
    error: -0.0648444132057403
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.03930793274997768
    predicted: 0.038175725265739986
    size_bytes: 16384
    error: -0.028803536717110556
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.03959487849994048
    predicted: 0.041390901062959944
    size_bytes: 65536
    error: 0.045359971568599944
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.050807596999959515
    predicted: 0.054251604251839745
    size_bytes: 262144
    error: 0.0677852812421531
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.11627814374998025
    predicted: 0.1152536255110384
    size_bytes: 1048576
    error: -0.008810927022921411
  - name: all_reduce on 4 x 1 ranks
    unit: s
    measured: 0.42426690799993594
    predicted: 0.42391050204415365
    size_bytes: 4194304
    error: -0.0008400512721165043
  notes: []
network:
  topology: star
  collectives: gloo
  bandwidth: 122.3Mbit/s
  latency: 1.546ms
