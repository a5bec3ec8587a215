"""Runs each ``case_`` function as one step, and writes their outcomes. With data, they also check their values."""

import json
import math
import os
import subprocess
import sys
import traceback
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import flash_attn
import flash_attn_interface
import torch
import torch.nn.functional as F
from flash_attn.bert_padding import pad_input, unpad_input
from flash_attn.layers.rotary import apply_rotary_emb
from flash_attn.ops.triton.layer_norm import rms_norm_fn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.attention.flex_attention import BlockMask, create_block_mask, flex_attention
from torch.nn.attention.varlen import varlen_attn
from torch.utils.checkpoint import checkpoint

import simdist

HAS_DATA = sys.argv[2] == "data"
LENGTH = 512
POSITIONS = torch.arange(LENGTH, device="cuda")
DISTANCE = POSITIONS[:, None] - POSITIONS
CAUSAL = DISTANCE >= 0
WINDOW = CAUSAL & (DISTANCE <= 128)
BOUNDS = torch.tensor([0, 128, LENGTH, LENGTH], dtype=torch.int32, device="cuda")
DOCUMENTS = CAUSAL & ((POSITIONS[:, None] < 128) == (POSITIONS < 128))
sdpa = F.scaled_dot_product_attention
#: Comparisons with dense attention, which run after the last case so that they are not counted with it.
comparisons = {}


def draw(*shape, dtype=torch.float32):
    return torch.randn(shape, device="cuda", dtype=dtype, requires_grad=True)


def run_attention(attend, mask=None, value_width=8, key_heads=2, modify=lambda scores: scores):
    q, k, v = inputs = draw(1, 2, LENGTH, 8), draw(1, key_heads, LENGTH, 8), draw(1, key_heads, LENGTH, value_width)
    out = attend(q, k, v)
    out.square().sum().backward()
    assert out.shape == (1, 2, LENGTH, value_width)

    def compare():
        dense = modify(q @ k.mT / math.sqrt(8)).masked_fill(~mask, -math.inf).softmax(-1) @ v
        expected = [dense, *torch.autograd.grad(dense.square().sum(), inputs)]
        torch.testing.assert_close([out, q.grad, k.grad, v.grad], expected, atol=1e-4, rtol=1e-4)

    if HAS_DATA and mask is not None:
        comparisons[name] = compare


def with_heads_last(attend, *args, **kwargs):
    return lambda *inputs: attend(*(x.transpose(1, 2) for x in inputs), *args, **kwargs).transpose(1, 2)


def with_packing(attend, **kwargs):
    return with_heads_last(lambda q, k, v: attend(q[0], k[0], v[0], BOUNDS, BOUNDS, 384, 384, **kwargs)[None])


def case_sdpa():
    with sdpa_kernel(SDPBackend.CUDNN_ATTENTION):
        run_attention(lambda *x: sdpa(*x, is_causal=True), CAUSAL)


def case_sdpa_latent():
    run_attention(lambda *x: sdpa(*x, is_causal=True, enable_gqa=True), CAUSAL, value_width=24, key_heads=1)


def case_sdpa_dropout():
    run_attention(lambda *x: sdpa(*x, dropout_p=0.1, is_causal=True))


def case_sdpa_five_dims():
    run_attention(lambda *inputs: sdpa(*(x[None] for x in inputs), is_causal=True)[0], CAUSAL)


def case_sdpa_learned_bias():
    bias = draw(LENGTH, LENGTH)
    run_attention(lambda *x: sdpa(*x, bias), DISTANCE < LENGTH, modify=bias.add)
    assert bias.grad is not None


def case_sdpa_checkpointed():
    run_attention(lambda *x: checkpoint(sdpa, *x, is_causal=True, use_reentrant=False), CAUSAL, value_width=24)


def case_sdpa_inference():
    with torch.inference_mode():
        assert sdpa(draw(1, 2, LENGTH, 8), draw(1, 2, LENGTH, 8), draw(1, 2, LENGTH, 24)).is_cuda


def case_sdpa_math():
    with sdpa_kernel(SDPBackend.MATH):
        run_attention(lambda *x: sdpa(*x, is_causal=True), CAUSAL)


def case_flex_window():
    mask = create_block_mask(lambda b, h, q, k: (q >= k) & (q - k <= 128), None, None, LENGTH, LENGTH)
    slopes = draw(2)
    attend = torch.compile(lambda *x: flex_attention(*x, lambda score, b, h, q, k: score * slopes[h], mask))
    run_attention(attend, WINDOW, modify=slopes[:, None, None].mul)
    assert slopes.grad is not None


def case_flex_blocks():
    blocks = torch.arange(4, dtype=torch.int32, device="cuda")
    mask = BlockMask.from_kv_blocks(torch.ones_like(blocks)[None, None], (blocks[:, None] + blocks)[None, None] % 4)
    run_attention(lambda *x: flex_attention(*x, block_mask=mask), POSITIONS[:, None] // 128 == POSITIONS // 128)


def case_flex_unmasked():
    run_attention(flex_attention, DISTANCE < LENGTH)


def case_flex_long_mask():
    mask = create_block_mask(lambda b, h, q, k: q >= k, None, None, 3000, 3000, "cuda")
    assert mask.to_dense()[0, 0].tolist() == torch.ones(24, 24).tril().tolist()


def case_flash():
    slopes = torch.tensor([0.5, 0.1], device="cuda")
    attend = with_heads_last(flash_attn.flash_attn_func, 0.0, None, True, softcap=2.0, alibi_slopes=slopes)
    run_attention(attend, CAUSAL, key_heads=1, modify=lambda x: 2 * (x / 2).tanh() - slopes[:, None, None] * DISTANCE)


def case_flash_qkvpacked():
    attend = with_heads_last(lambda *x: flash_attn.flash_attn_qkvpacked_func(torch.stack(x, 2), causal=True))
    run_attention(attend, CAUSAL)


def case_flash_window():
    run_attention(with_heads_last(flash_attn_interface.flash_attn_func, None, True, window_size=(128, 0)), WINDOW)


def case_flash_varlen():
    run_attention(with_packing(flash_attn_interface.flash_attn_varlen_func, causal=True), DOCUMENTS)


def case_torch_varlen():
    run_attention(with_packing(varlen_attn, window_size=(-1, 0)), DOCUMENTS)


def case_flash_helpers():
    assert metadata.version("flash-attn") == flash_attn.__version__
    x = torch.randn(2, 3, 1, 4, device="cuda")
    mask = torch.tensor([[1, 1, 0], [1, 0, 0]], device="cuda")
    tokens, indices, bounds, longest, _ = unpad_input(x, mask)
    assert (bounds.tolist(), longest) == ([0, 2, 3], 2)
    assert torch.equal(pad_input(tokens, indices, 2, 3), x * mask[..., None, None])
    turns = torch.polar(torch.ones(3, 2), torch.randn(3, 2))
    rotated = torch.complex(*apply_rotary_emb(x, turns.real, turns.imag).chunk(2, -1))
    assert torch.allclose(rotated, torch.complex(*x.chunk(2, -1)) * turns[:, None], atol=1e-5)
    out, total = rms_norm_fn(x, torch.ones(4), None, x, prenorm=True)
    assert torch.allclose(out, total / total.square().mean(-1, keepdim=True).sqrt(), atol=1e-4)


def case_unsupported_option():
    flash_attn_interface.flash_attn_func(*draw(3, 1, 4, 1, 8), attention_chunk=2)


def case_float32():
    draw(4, 4) @ draw(4, 4)


def case_convolution():
    F.conv1d(draw(1, 2, 8), draw(2, 2, 3)).sum().backward()


def case_convolution_without_tf32():
    torch.backends.cudnn.allow_tf32 = False
    case_convolution()


def case_allow_tf32():
    torch.backends.cuda.matmul.allow_tf32 = True
    case_float32()
    torch.backends.cuda.matmul.allow_tf32 = False


def case_matmul_precision():
    torch.set_float32_matmul_precision("high")
    case_float32()
    torch.set_float32_matmul_precision("highest")


def case_autocast():
    half = draw(4, 4, dtype=torch.bfloat16)
    with torch.autocast("cuda", torch.bfloat16):
        widened = [half.softmax(-1), half.sum(), half.sum(0), half**2, 2**half, half.norm(), F.layer_norm(half, [4])]
        narrow = [draw(4, 4).mv(draw(4)), torch.einsum("ij,ij->i", half, draw(4, 4)), half.softmax(0, half.dtype)]
        narrow.append(half.index_put([POSITIONS[:1]], half[0]))
    assert {x.dtype for x in widened} == {torch.float32}
    assert {x.dtype for x in narrow} == {torch.bfloat16}


def case_float32_accumulator():
    half = torch.ones(4, 4, device="cuda", dtype=torch.bfloat16)
    total = torch.mm(half, half, out_dtype=torch.float32)
    torch.addmm(total, half, half, out_dtype=torch.float32, alpha=1000.25, out=total)
    assert total[0].tolist() == [4005] * 4


def case_hub_kernels():
    if HAS_DATA and find_spec("kernels"):
        os.environ["HF_HUB_OFFLINE"] = "1"
        import kernels

        assert kernels.get_kernel("any/flash-attn3").flash_attn_func is flash_attn_interface.flash_attn_func


def case_device():
    assert torch.cuda.get_device_capability() == (8, 9)
    assert torch.cuda.get_device_properties(0).total_memory == 48e9
    answer = subprocess.getoutput("nvidia-smi --query-gpu=index,name,memory.total --format=csv,noheader")
    assert answer == f"0, {torch.cuda.get_device_name()}, 45776 MiB" and "L40S" in answer


def case_custom_operator():
    @torch.library.custom_op("extension::square", mutates_args=())
    def square(x: torch.Tensor) -> torch.Tensor:
        return x.mm(x)

    square.register_fake(torch.empty_like)
    square(draw(8, 8))


def case_partly_compiled():
    first = torch.compile(torch.nn.Linear(8, 16, device="cuda"))
    (first(draw(4, 8)) @ draw(16, 32)).square().sum().backward()


def measure_peak(function, *args):
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    function(*args).backward()
    return torch.cuda.max_memory_allocated() - before


if not HAS_DATA:
    import triton
    import triton.language as tl

    @triton.autotune([triton.Config({"BLOCK": 64})], key=[])
    @triton.jit
    def copy_kernel(x, out, BLOCK: tl.constexpr):
        tl.store(out + tl.arange(0, BLOCK), tl.load(x + tl.arange(0, BLOCK)))

    def case_triton():
        x = draw(1024)
        assert x.is_cuda
        copy_kernel[(triton.cdiv(1024, 64),)](x, out=torch.empty_like(x))

    def case_opaque_operator():
        @torch.library.custom_op("extension::pick", mutates_args=())
        def pick(x: torch.Tensor) -> torch.Tensor:
            return x * len(x.nonzero())

        pick.register_fake(torch.empty_like)
        pick(draw(1024))

    def case_attention_memory():
        x = draw(1, 2**16, 2, 64, dtype=torch.bfloat16)
        assert measure_peak(lambda: flash_attn.flash_attn_func(x, x, x).sum()) < 6 * x.nbytes

    def case_compiled_memory():
        def find_loss(x, weight):
            return F.cross_entropy((x @ weight).tanh().float(), POSITIONS)

        inputs = draw(LENGTH, 8, dtype=torch.bfloat16), draw(8, 2**16, dtype=torch.bfloat16)
        logits = 2 * LENGTH * 2**16
        assert round(measure_peak(torch.compile(find_loss), *inputs) / logits) == 2  # and their gradient
        assert round(measure_peak(find_loss, *inputs) / logits) == 7


def record(name, function):
    try:
        outcomes[name] = outcomes.get(name) or function()
    except Exception:  # the test of this name reports it, and the others still run
        outcomes[name] = traceback.format_exc()


outcomes = {}
for name, case in [(key.removeprefix("case_"), x) for key, x in globals().items() if key.startswith("case_")]:
    record(name, case)
    simdist.log(end_step=True)
for name, compare in comparisons.items():
    record(name, compare)
simdist.log(end_step=True)
Path(sys.argv[1]).write_text(json.dumps(outcomes))
