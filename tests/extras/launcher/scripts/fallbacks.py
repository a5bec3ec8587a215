"""Trains with a float32 matmul, unfused attention and Triton kernels, each of which takes much of a step."""

import torch
import triton
import triton.language as tl


@triton.jit
def copy_kernel(x, out):
    tl.store(out, tl.load(x))


@triton.jit
def square_kernel(x):
    tl.store(x, tl.dot(tl.load(x), tl.load(x)))


weight = torch.randn(2**13, 2**13, device="cuda", requires_grad=True)
heads = torch.randn(2, 16, 2**13, 64, device="cuda", dtype=torch.bfloat16, requires_grad=True)
buffer = torch.randn(2**28, device="cuda")
optimizer = torch.optim.SGD([weight, heads])
for _ in range(3):
    product = weight @ weight  # float32
    attended = (heads @ heads.mT).softmax(-1) @ heads  # unfused_attention
    for _ in range(40):
        copy_kernel[(1,)](buffer, torch.empty_like(buffer))  # skipped_kernels
    square_kernel[(1,)](buffer[:16])  # skipped_matmuls
    (product.sum() + attended.sum()).backward()
    optimizer.step()
