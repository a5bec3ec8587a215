"""FLOP formulas of GPU-only and aliased operations, checked on the meta device or from their arguments."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from simdist._src.models.flops import FlopCounter
from simdist._src.models.flops.attention import RECOMPUTE_FORMULAS
from simdist._src.models.flops.counter import FORMULAS
from simdist._src.models.module_adapter.grouped_mm import grouped_mm_in_any_dtype
from simdist._src.worker.counting.operation import Operation
from tests.models.counting import Counted, counted, on, x

ATEN = torch.ops.aten

# -- attention: [batch 2, heads 4, 16 queries and 24 keys, size 8] -----------------------------------------------------

PAIRS, SIZE = 2 * 4 * 16 * 24, 8
HEADS_FIRST: dict[str, Callable[..., Any]] = {
    "flash": ATEN._scaled_dot_product_flash_attention,
    "flash on CPUs": ATEN._scaled_dot_product_flash_attention_for_cpu,
    "efficient": lambda q, k, v: ATEN._scaled_dot_product_efficient_attention(q, k, v, None, True),
    "cuDNN": lambda q, k, v: ATEN._scaled_dot_product_cudnn_attention(q, k, v, None, True),
    "another backend": ATEN._scaled_dot_product_fused_attention_overrideable,
}


def queries_keys_values(wants: str = "qkv") -> tuple[Tensor, ...]:
    return tuple(
        torch.zeros(2, 4, length, SIZE, device="meta", dtype=torch.float16, requires_grad=name in wants)
        for name, length in zip("qkv", (16, 24, 24), strict=True)
    )


@pytest.mark.slow
@pytest.mark.parametrize("wants", ["qkv", "kv", "q", "v"])
@pytest.mark.parametrize("name", HEADS_FIRST)
def test_fused_attention_flops_equal_those_of_its_matmuls(name: str, wants: str) -> None:
    products = (1 if "v" in wants else 0) + sum(name in wants for name in "qk") + bool(set(wants) & {"q", "k"})
    expected = Counted(2 * 2 * PAIRS * SIZE, products * 2 * PAIRS * SIZE)
    assert counted(HEADS_FIRST[name], *queries_keys_values(wants)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", HEADS_FIRST)
def test_recomputed_attention_scores_add_a_fifth_matmul_on_request(name: str) -> None:
    out = HEADS_FIRST[name](*queries_keys_values())[0]
    with FlopCounter(again=True) as backward:
        out.sum().backward()
    assert backward.flops == 5 * 2 * PAIRS * SIZE


def test_varlen_attention_flops_follow_the_sequence_lengths() -> None:
    """What nested tensors and ``varlen_attn`` call, forward and backward; on meta all are as long as the longest."""
    ends_q, ends_k = torch.tensor([0, 3, 10]), torch.tensor([0, 5, 6])
    q, k, v = (torch.zeros(tokens, 4, 8) for tokens in (10, 6, 6))
    pairs = 4 * (3 * 5 + 7 * 1)
    for names, max_k in ((("cum_seq_q", "cum_seq_k"), "max_k"), (("cu_seqlens_q", "cu_seqlens_k"), "max_seqlen_k")):
        given = {"query": q, "key": k, "value": v, **dict(zip(names, (ends_q, ends_k), strict=True)), max_k: 5}
        on_meta = {name: on("meta", x) if isinstance(x, Tensor) else x for name, x in given.items()}
        for kind in ("_flash_attention", "_efficient_attention"):
            assert FORMULAS[f"{kind}_forward"](Operation(given, None)) == 2 * 2 * pairs * 8
            assert FORMULAS[f"{kind}_backward"](Operation(given, None)) == 4 * 2 * pairs * 8
            assert RECOMPUTE_FORMULAS[f"{kind}_backward"](Operation(given, None)) == 2 * pairs * 8
            assert FORMULAS[f"{kind}_forward"](Operation(on_meta, None)) == 2 * 2 * 4 * 10 * 5 * 8


def test_heads_last_attention_has_the_same_flops() -> None:
    heads_last = [x.detach().transpose(1, 2).contiguous().requires_grad_() for x in queries_keys_values()]
    expected = Counted(2 * 2 * PAIRS * SIZE, 4 * 2 * PAIRS * SIZE)

    def flash(q, k, v):
        return ATEN._flash_attention_forward(q, k, v, None, None, 16, 24, 0.0, True, False)

    def efficient(q, k, v):
        return ATEN._efficient_attention_forward(q, k, v, None, None, None, 16, 24, 0.0, 0, True)

    assert counted(flash, *heads_last) == counted(efficient, *heads_last) == expected


def test_attention_bias_gradient_adds_a_backward_matmul() -> None:
    q, k, v = queries_keys_values("v")
    bias = torch.zeros(2, 4, 16, 24, device="meta", dtype=torch.float16, requires_grad=True)

    def attend(*given):
        return ATEN._scaled_dot_product_efficient_attention(*given, True)

    assert counted(attend, q, k, v, bias) == Counted(4 * PAIRS * SIZE, 4 * PAIRS * SIZE)


# -- recurrent networks by cuDNN ---------------------------------------------------------------------------------------


@pytest.fixture
def cudnn_backward() -> Iterator[None]:
    """cuDNN's backward pass on shapes, which torch has for the forward pass alone."""

    def shapes(x: Tensor, weight: list[Tensor], stride: int, held: Tensor, hx: Tensor, cx: Tensor, *rest: Any) -> Any:
        mask = rest[-1]
        grads = [torch.empty_like(y) if wanted else None for y, wanted in zip((x, hx, cx), mask[:3], strict=True)]
        return *grads, [torch.empty_like(w) for w in weight]

    library = torch.library.Library("aten", "IMPL")
    library.impl("_cudnn_rnn_backward", shapes, "Meta")
    yield
    library._destroy()


NETWORKS = {
    "LSTM": lambda: nn.LSTM(3, 5),
    "two layers, both ways": lambda: nn.LSTM(3, 5, 2, bidirectional=True),
    "without biases": lambda: nn.LSTM(3, 5, 2, bias=False),
    "with projections": lambda: nn.LSTM(3, 5, 2, bidirectional=True, proj_size=2),
    "GRU": lambda: nn.GRU(3, 5, 2),
    "tanh": lambda: nn.RNN(3, 5, 2),
}
MODES = {"LSTM": 2, "GRU": 3, "RNN_TANH": 1}


@pytest.mark.slow(quick=3)
@pytest.mark.cover("values")
@pytest.mark.parametrize("still", ["nothing", "weight_hh", "l0", "weight", "x"])
@pytest.mark.parametrize("name", NETWORKS)
@pytest.mark.usefixtures("cudnn_backward")
def test_cudnn_rnn_flops_match_the_unfused_rnn(name: str, still: str) -> None:
    network = NETWORKS[name]().to("meta")
    for key, value in network.named_parameters():
        value.requires_grad_(still not in key)
    weights = [value for value in network._flat_weights if isinstance(value, Tensor)]
    states = network.num_layers * (2 if network.bidirectional else 1)
    hidden = network.proj_size or 5
    zeros = torch.zeros(states, 2, hidden, device="meta"), torch.zeros(states, 2, 5, device="meta")

    def cudnn(given: Tensor) -> Any:
        return ATEN._cudnn_rnn(
            given, weights, len(weights) // states, torch.zeros(1, device="meta"), zeros[0],
            zeros[1] if network.mode == "LSTM" else None, MODES[network.mode], 5, network.proj_size, network.num_layers,
            False, 0.0, True, network.bidirectional, [], None,
        )[0]  # fmt: skip

    given = torch.zeros(3, 2, 3, device="meta", requires_grad=still != "x")
    assert counted(cudnn, given) == counted(lambda x: network(x)[0], given)


# -- products and convolutions under other names -----------------------------------------------------------------------


def test_int8_and_fp8_matmul_flops_match_the_formula() -> None:
    meta = torch.device("meta")
    eight = torch.zeros(32, 16, dtype=torch.int8, device=meta)
    assert counted(ATEN._int_mm, eight, eight.T.contiguous()).forward == 2 * 32 * 16 * 32
    a, b = (torch.zeros(32, 16, device=meta).to(torch.float8_e4m3fn) for _ in range(2))
    scale = torch.ones((), device=meta)
    assert counted(lambda: ATEN._scaled_mm(a, b.t(), scale, scale)).forward == 2 * 32 * 16 * 32


@pytest.mark.slow
@pytest.mark.parametrize(
    ("left", "right", "flops"),
    [
        # rows of each expert, all rows once; as many matrices as experts; columns of each; parts of what is summed
        ((24, 16), (3, 16, 8), 24 * 16 * 8),
        ((3, 8, 16), (3, 16, 8), 3 * 8 * 16 * 8),
        ((3, 8, 16), (16, 24), 8 * 16 * 24),
        ((8, 24), (24, 16), 8 * 24 * 16),
    ],
)
def test_grouped_mm_flops_match_the_formula(left: tuple[int, ...], right: tuple[int, ...], flops: int) -> None:
    a, b = (torch.zeros(shape, dtype=torch.bfloat16, device="meta") for shape in (left, right))
    ends = torch.tensor([8, 16, 24], dtype=torch.int32, device="meta") if 2 in (a.ndim, b.ndim) else None
    assert counted(lambda: ATEN._grouped_mm(a, b, ends)).forward == 2 * flops


@grouped_mm_in_any_dtype(torch.device("meta"))
def test_grouped_mm_runs_on_meta_in_float32_and_bfloat16() -> None:
    """Torch lets bfloat16 pass only; a plan of a mixture of experts in float32 needs the others."""
    ends = torch.tensor([8, 16, 24], dtype=torch.int32, device="meta")
    for dtype in (torch.float32, torch.bfloat16):
        a, b = (torch.zeros(size, dtype=dtype, device="meta", requires_grad=True) for size in ((24, 16), (3, 16, 8)))
        out = ATEN._grouped_mm(a, b, ends)
        assert (out.shape, out.dtype) == ((24, 8), dtype)
        assert counted(lambda a=a, b=b: ATEN._grouped_mm(a, b, ends)) == Counted(2 * 24 * 16 * 8, 2 * 2 * 24 * 16 * 8)


def test_grouped_mm_meta_kernel_is_restored() -> None:
    meta = torch.device("meta")
    a, b = torch.empty(3, 8, 16, device=meta), torch.empty(3, 16, 8, device=meta)
    kernels = torch._C._dispatch_dump("aten::_grouped_mm")
    with grouped_mm_in_any_dtype(meta):
        with grouped_mm_in_any_dtype(meta):
            ATEN._grouped_mm(a, b)
        ATEN._grouped_mm(a, b)
        assert torch._C._dispatch_dump("aten::_grouped_mm") != kernels
    assert torch._C._dispatch_dump("aten::_grouped_mm") == kernels
    assert ATEN._grouped_mm(a.bfloat16(), b.bfloat16()).shape == (3, 8, 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["cudnn_convolution", "mkldnn_convolution", "miopen_convolution", "_conv_depthwise2d", "_slow_conv2d_forward"],
)
def test_backend_convolution_flops_match_the_formula(name: str) -> None:
    given, weight = x(2, 4, 6, 6), x(8, 2, 3, 3)
    out = torch.zeros(2, 8, 4, 4)
    assert FORMULAS[name](Operation({"self": given, "weight": weight}, out)) == 2 * out.numel() * 2 * 9
    turned = {"self": given, "weight": x(4, 4, 3, 3)}
    assert FORMULAS["cudnn_convolution_transpose"](Operation(turned, None)) == 2 * given.numel() * 4 * 9


def test_conv_tbc_flops_match_the_formula() -> None:
    assert counted(torch.conv_tbc, x(7, 2, 4), x(3, 4, 8), x(8)).forward == 2 * 5 * 2 * 8 * 3 * 4


# -- sparse matrices ---------------------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore:Sparse")
def test_sparse_matmul_counts_only_stored_elements() -> None:
    """Three numbers of 25 are stored, and each meets a row of 4; so does its gradient, where it has one."""
    places = torch.tensor([[0, 1, 2], [1, 0, 3]])

    def by_graph(stored: Tensor, dense: Tensor) -> Tensor:
        return torch.sparse.mm(torch.sparse_coo_tensor(places, stored, (5, 5)), dense)

    fixed = counted(by_graph, torch.ones(3), x(5, 4))
    assert fixed == Counted(2 * 3 * 4, 2 * 3 * 4)
    compressed = torch.sparse_coo_tensor(places, torch.ones(3), (5, 5)).to_sparse_csr()
    assert counted(lambda dense: compressed @ dense, x(5, 4)).forward == 2 * 3 * 4


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_nested_tensor_flops_are_the_sum_over_components() -> None:
    """Two sequences of 2 and 3 tokens, 2 heads of 2."""

    def attend(pieces: Tensor, weight: Tensor) -> Tensor:
        nested = torch.nested.nested_tensor_from_jagged(pieces, torch.tensor([0, 2, 5]))
        heads = (nested @ weight).unflatten(-1, (2, 2)).transpose(1, 2)
        return nn.functional.scaled_dot_product_attention(heads, heads, heads).values()

    forward = 2 * 5 * 16 + 2 * 2 * 2 * (4 + 9) * 2
    assert counted(attend, x(5, 4), x(4, 4)) == Counted(forward, 2 * forward)


def test_distances_cost_a_multiply_add_per_pair_and_dimension():
    assert counted(lambda: torch.cdist(x(3, 1, 6, 4), x(2, 5, 4))).forward == 2 * (3 * 2) * (6 * 5) * 4
