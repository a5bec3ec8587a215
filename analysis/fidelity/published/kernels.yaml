# Published times of the kernels behind encoding, decoding and orthogonalization. Rows with `fitted: true` set a rate or
# launch count; the others are held out. A `codec` row encodes `numbers` elements of `dtype`. A `matrix` row names a
# function of simdist._src.worker.linalg.costs and its arguments. Any other row selects the largest of `numbers` elements.

- what: float8, blocks of 128 (Triton)
  source: &ao "pytorch/ao, benchmarks/prototype/blockwise_fp8_training/README.md at 55c56d0, act_quant_lhs"
  codec: fp8_e4m3(block=128)
  numbers: 134217728
  dtype: bfloat16
  compute: {device: h100}
  seconds: 150.86us
- what: float8, blocks of 128 (Triton)
  source: *ao
  codec: fp8_e4m3(block=128)
  numbers: 536870912
  dtype: bfloat16
  compute: {device: h100}
  seconds: 586.98us

- what: largest of float32 (torch.topk)
  source: "pytorch/pytorch#164459, H20"
  fitted: true
  numbers: 1000000000
  dtype: float32
  compute: {device: custom, peak_flops: 148e12, peaks: {float32: 44e12}, mfu: 0.5, peak_memory: 4e12, launch: 4us}
  seconds: 25.6ms
- what: largest of float16 (torch.topk)
  source: "pytorch/pytorch#167462, L20"
  fitted: true
  numbers: 1000000000
  dtype: float16
  compute: {device: custom, peak_flops: 119.5e12, peaks: {float32: 59.8e12}, mfu: 0.5, peak_memory: 864e9, launch: 4us}
  seconds: 11.3ms

- what: QR
  source: &qr "pytorch/pytorch#173788, H100"
  fitted: true
  matrix: householder_qr
  sizes: [16, 4]
  compute: {device: h100}
  seconds: 53.2us
- what: QR
  source: *qr
  fitted: true
  matrix: householder_qr
  sizes: [16, 16]
  compute: {device: h100}
  seconds: 60us
- what: QR
  source: *qr
  fitted: true
  matrix: householder_qr
  sizes: [128, 32]
  compute: {device: h100}
  seconds: 189us
- what: QR
  source: "pytorch/pytorch#151066, A100"
  fitted: true
  matrix: householder_qr
  sizes: [2048, 2048]
  compute: {device: a100}
  seconds: 16ms
- what: QR
  source: "pytorch/pytorch#151066, MI300X"
  fitted: true
  matrix: householder_qr
  sizes: [2048, 2048]
  compute: {device: mi300x}
  seconds: 94ms
- what: QR
  source: "ml-explore/mlx#975, A100"
  matrix: householder_qr
  sizes: [2000, 2000]
  compute: {device: a100}
  seconds: 6.3ms

- what: Cholesky
  source: &cholesky "pytorch/pytorch#173515, card not named: as H100"
  fitted: true
  matrix: cholesky
  sizes: [128]
  compute: {device: h100}
  seconds: 108.6us
- what: Cholesky
  source: *cholesky
  fitted: true
  matrix: cholesky
  sizes: [512]
  compute: {device: h100}
  seconds: 376.1us
- what: Cholesky
  source: *cholesky
  fitted: true
  matrix: cholesky
  sizes: [2048]
  compute: {device: h100}
  seconds: 1954.3us
- what: Cholesky
  source: &mlx "ml-explore/mlx#4262 (torch.linalg.cholesky), L40S"
  matrix: cholesky
  sizes: [512]
  compute: {device: l40s}
  seconds: 186us
- what: Cholesky
  source: *mlx
  matrix: cholesky
  sizes: [2048]
  compute: {device: l40s}
  seconds: 951us
- what: Cholesky
  source: *mlx
  matrix: cholesky
  sizes: [4096]
  compute: {device: l40s}
  seconds: 2366us

- what: singular vectors, float64 (cuSOLVER's Xgesvdp)
  source: "tensor4all/tenferro-rs#1849, A100"
  matrix: svd
  sizes: [400, 400]
  dtype: float64
  compute: {device: a100}
  seconds: 20.256ms
