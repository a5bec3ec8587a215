"""Forward and backward FLOPs of layers match closed forms, on both the CPU and the meta device."""

from __future__ import annotations

from collections.abc import Callable
from math import prod
from typing import Any, NamedTuple

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.nn.utils.rnn import pack_padded_sequence

from tests.models.counting import DEVICES, Counted, counted, on, x


class Case(NamedTuple):
    """A function of inputs, and what it costs forward and backward."""

    make: Callable[[], Callable[..., Any]]
    inputs: tuple[Tensor, ...]
    forward: float
    backward: float


def doubles(make: Callable[[], Callable[..., Any]], inputs: tuple[Tensor, ...], forward: float) -> Case:
    """A layer whose backward pass is twice its forward pass: every product has two factors, and both want gradients."""
    return Case(make, inputs, forward, 2 * forward)


def frozen(module: nn.Module, *parts: str) -> nn.Module:
    for name, value in module.named_parameters():
        if any(part in name for part in parts):
            value.requires_grad_(False)
    return module


# -- recurrent layers: T steps of N sequences, D numbers in, H hidden, G H rows a weight -----------------------------

T, N, D, H = 7, 2, 3, 5
GATES = {nn.LSTM: 4, nn.GRU: 3, nn.RNN: 1}


def recurrent(kind: type[nn.RNNBase], layers: int, both_ways: bool, x_grad: bool, projected: int = 0) -> Case:
    """Each step multiplies by w_ih and w_hh (and the projection); the first state, of zeros, wants no gradient."""
    rows, ways, out = GATES[kind] * H, 1 + both_ways, projected or H
    inputs = [D] + [ways * out] * (layers - 1)
    w_ih, w_hh, w_hr = ways * rows * sum(inputs), ways * layers * rows * out, ways * layers * projected * H
    forward = 2 * T * N * (w_ih + w_hh + w_hr)
    backward = 2 * forward - 2 * N * w_hh - (0 if x_grad else 2 * T * N * ways * rows * D)
    more = {"proj_size": projected} if projected else {}
    return Case(
        lambda: kind(D, H, layers, bidirectional=both_ways, **more), (x(T, N, D, grad=x_grad),), forward, backward
    )


def lstm(parts: str, backward: float) -> Case:
    """Two layers of LSTM with some parameters frozen."""
    forward = 2 * T * N * 4 * H * (D + H + H + H)
    return Case(lambda: frozen(nn.LSTM(D, H, 2), *parts.split()), (x(T, N, D, grad=False),), forward, backward)


class Packed(nn.Module):
    """Two sequences of 7 and 4 steps."""

    def __init__(self, both_ways: bool) -> None:
        super().__init__()
        self.lstm = nn.LSTM(D, H, bidirectional=both_ways)

    def forward(self, given: Tensor) -> Tensor:
        return self.lstm(pack_padded_sequence(given, torch.tensor([7, 4])))[0].data


class Stateful(nn.Module):
    """An LSTM whose initial state is learned."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(D, H)
        self.state = nn.Parameter(torch.zeros(1, N, H))

    def forward(self, given: Tensor) -> Tensor:
        return self.lstm(given, (self.state, torch.zeros_like(self.state)))[0]


#: multiply-adds of all tokens with one weight matrix of the LSTM, times two
IH, HH, STEP = 2 * T * N * 4 * H * D, 2 * T * N * 4 * H * H, 2 * N * 4 * H * H
RECURRENT = {
    **{
        f"{kind.__name__}, {layers} layers{', both ways' * both_ways}{', x' * x_grad}": recurrent(
            kind, layers, both_ways, x_grad
        )
        for kind in GATES
        for layers in (1, 2)
        for both_ways in (False, True)
        for x_grad in (False, True)
    },
    "LSTM with projections": recurrent(nn.LSTM, 2, True, True, projected=2),
    # layer 0 has no gradients at all; layer 1: both weights, and its state
    "LSTM, layer 0 frozen": lstm("l0", 2 * HH + HH - STEP),
    # layer 0: both weights and the state; layer 1: what it reads, and the state
    "LSTM, layer 1 frozen": lstm("l1", IH + HH + (HH - STEP) + HH + (HH - STEP)),
    "LSTM, input weights frozen": lstm("weight_ih", HH + (HH - STEP) + HH + HH + (HH - STEP)),
    "LSTM, only biases trained": lstm("weight", (HH - STEP) + HH + (HH - STEP)),
    "LSTM with a learned state": Case(Stateful, (x(T, N, D),), IH + HH, 2 * (IH + HH)),
    # 11 tokens in all; forward both sequences have a first step, backwards the longer one starts alone
    "packed": Case(lambda: Packed(False), (x(7, 2, D),), 2 * 11 * 4 * H * (D + H), 4 * 11 * 4 * H * (D + H) - STEP),
    "packed, both ways": Case(
        lambda: Packed(True),
        (x(7, 2, D),),
        2 * 2 * 11 * 4 * H * (D + H),
        2 * 4 * 11 * 4 * H * (D + H) - STEP - STEP // 2,
    ),
    "LSTMCell": Case(lambda: nn.LSTMCell(D, H), (x(N, D),), 2 * N * 4 * H * (D + H), 2 * N * 4 * H * (2 * D + H)),
    "GRUCell": Case(lambda: nn.GRUCell(D, H), (x(N, D),), 2 * N * 3 * H * (D + H), 2 * N * 3 * H * (2 * D + H)),
}


# -- attention: queries, keys and values [batch, heads, length, size] --------------------------------------------------


def attention(keys: int = 9, values: int = 8, heads: int = 4, wants: str = "qkv", **how: Any) -> Case:
    """Scores and values take 2 d and 2 d_v for each pair; backward each factor of each product that is wanted."""
    pairs = 2 * 4 * 6 * keys
    score, value = 2 * pairs * 8, 2 * pairs * values
    # the gradient of the scores is wanted where that of queries or keys is
    back = score * sum(name in wants for name in "qk") + value * (("v" in wants) + bool(set(wants) & {"q", "k"}))
    inputs = (
        x(2, 4, 6, 8, grad="q" in wants),
        x(2, heads, keys, 8, grad="k" in wants),
        x(2, heads, keys, values, grad="v" in wants),
    )
    return Case(lambda: lambda q, k, v: F.scaled_dot_product_attention(q, k, v, **how), inputs, score + value, back)


def written_out(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    return (q @ k.mT).softmax(-1) @ v


ATTENTION = {
    "fused": attention(),
    "causal": attention(keys=6, is_causal=True),
    "values of another size": attention(values=5),
    "grouped queries": attention(heads=2, enable_gqa=True),
    **{f"gradients of {wants}": attention(wants=wants) for wants in ("q", "k", "v", "qk", "qv", "kv")},
    "without gradients": attention(wants=""),
    "written out": attention()._replace(make=lambda: written_out),
    "written out, gradients of v": attention(wants="v")._replace(make=lambda: written_out),
    # projections of queries (5 x 3), of keys and values (6 x 3), and of outputs; 2 heads of 4
    "nn.MultiheadAttention": doubles(
        lambda: nn.MultiheadAttention(8, 2),
        (x(5, 3, 8), x(6, 3, 8), x(6, 3, 8)),
        2 * 3 * 8 * 8 * (5 + 6 + 6 + 5) + 4 * 3 * 5 * 6 * 8,
    ),
    # one operation on the CPU, as nothing wants gradients in evaluation mode
    "nn.TransformerEncoderLayer, frozen": Case(
        lambda: nn.TransformerEncoderLayer(8, 2, 16, batch_first=True).eval().requires_grad_(False),
        (x(3, 5, 8, grad=False),),
        2 * 15 * 8 * (4 * 8 + 2 * 16) + 4 * 3 * 5 * 5 * 8,
        0,
    ),
}


# -- products, sums of products, experts, bags -------------------------------------------------------------------------


def contraction(equation: str, *shapes: tuple[int, ...], flops: float, backward: float | None = None) -> Case:
    inputs = tuple(x(*shape) for shape in shapes)
    return Case(
        lambda: lambda *given: torch.einsum(equation, *given),
        inputs,
        flops,
        2 * flops if backward is None else backward,
    )


def experts(tokens: Tensor, up: Tensor, down: Tensor) -> Tensor:
    """Every expert gets as many tokens."""
    return torch.bmm(torch.bmm(tokens, up).relu(), down)


def weighted_bag(weight: Tensor, weights: Tensor) -> Tensor:
    bags = torch.tensor([[1, 2, 3], [4, 5, 6]], device=weight.device)
    return F.embedding_bag(bags, weight, per_sample_weights=weights, mode="sum")


PRODUCTS = {
    "linear": doubles(lambda: nn.Linear(3, 5), (x(2, 7, 3),), 2 * 14 * 3 * 5),
    "linear of data": Case(lambda: nn.Linear(3, 5), (x(2, 7, 3, grad=False),), 2 * 14 * 15, 2 * 14 * 15),
    "frozen linear": Case(lambda: frozen(nn.Linear(3, 5), "weight"), (x(2, 7, 3),), 2 * 14 * 15, 2 * 14 * 15),
    "matrix and vector": doubles(lambda: torch.mv, (x(3, 5), x(5)), 2 * 3 * 5),
    "inner product": doubles(lambda: torch.dot, (x(5), x(5)), 2 * 5),
    "addmv": doubles(lambda: torch.addmv, (x(3), x(3, 5), x(5)), 2 * 3 * 5),
    "baddbmm": doubles(lambda: torch.baddbmm, (x(2, 3, 4), x(2, 3, 5), x(2, 5, 4)), 2 * 2 * 3 * 5 * 4),
    "addbmm": doubles(lambda: torch.addbmm, (x(3, 4), x(2, 3, 5), x(2, 5, 4)), 2 * 2 * 3 * 5 * 4),
    "complex": doubles(lambda: torch.mm, (x(3, 5, dtype=torch.cfloat), x(5, 4, dtype=torch.cfloat)), 8 * 3 * 5 * 4),
    "einsum": contraction("bij,bjk->bik", (2, 3, 4), (2, 4, 5), flops=2 * 2 * 3 * 4 * 5),
    "einsum that sums products": contraction("bi,bi->b", (2, 3), (2, 3), flops=2 * 2 * 3),
    # The sizes make this order the cheapest, which torch looks for if opt_einsum is installed.
    "einsum of three": contraction("bi,ij,bj->b", (2, 4), (4, 3), (2, 3), flops=2 * 2 * 4 * 3 + 2 * 2 * 3),
    "einsum that only sums": contraction("ij->i", (3, 4), flops=0),
    "einsum that only multiplies": contraction("ij,ij->ij", (3, 4), (3, 4), flops=0),
    "experts": doubles(lambda: experts, (x(4, 6, 8), x(4, 8, 16), x(4, 16, 8)), 2 * 2 * 4 * 6 * 8 * 16),
    # N out in1 in2 multiply-adds and N out in2; backward each of three gradients likewise, torch's order decides
    "bilinear, forward": Case(
        lambda: frozen(nn.Bilinear(3, 4, 5), "weight", "bias"), (x(2, 3, grad=False), x(2, 4, grad=False)), 320, 0
    ),
    "distances, few": doubles(lambda: torch.cdist, (x(6, 4), x(5, 4)), 2 * 6 * 5 * 4),
    "bag": Case(
        lambda: lambda w: F.embedding_bag(torch.tensor([[1, 2], [3, 4]], device=w.device), w, mode="sum"),
        (x(9, 4),),
        0,
        0,
    ),
    "weighted bag": doubles(lambda: weighted_bag, (x(9, 4), x(2, 3)), 2 * 6 * 4),
    "look-up": Case(lambda: lambda w: F.embedding(torch.tensor([1, 2], device=w.device), w), (x(9, 4),), 0, 0),
}


# torch says that oneDNN has no projections
@pytest.mark.slow
@pytest.mark.cover(22)
@pytest.mark.filterwarnings("ignore:LSTM with projections")
@pytest.mark.parametrize("device", [*DEVICES, pytest.param("cuda", marks=pytest.mark.gpu)])
@pytest.mark.parametrize("name", [*RECURRENT, *ATTENTION, *PRODUCTS])
def test_a_layer_costs_its_closed_form(name: str, device: str) -> None:
    case = {**RECURRENT, **ATTENTION, **PRODUCTS}[name]
    layer = case.make()
    layer = on(device, layer) if isinstance(layer, nn.Module) else layer
    assert counted(layer, *on(device, case.inputs)) == Counted(case.forward, case.backward)


# -- convolutions ------------------------------------------------------------------------------------------------------

KINDS: Any = {
    (1, False): nn.Conv1d,
    (2, False): nn.Conv2d,
    (3, False): nn.Conv3d,
    (1, True): nn.ConvTranspose1d,
    (2, True): nn.ConvTranspose2d,
    (3, True): nn.ConvTranspose3d,
}


@pytest.mark.slow
@settings(max_examples=60)
@given(
    dims=st.integers(1, 3),
    transposed=st.booleans(),
    groups=st.sampled_from([1, 2, 4]),
    per_group=st.integers(1, 2),
    kernel=st.integers(1, 3),
    stride=st.integers(1, 2),
    dilation=st.integers(1, 2),
    x_grad=st.booleans(),
    w_grad=st.booleans(),
)
def test_a_convolution_costs_a_multiply_add_per_tap_place_and_pair_of_channels(
    dims: int,
    transposed: bool,
    groups: int,
    per_group: int,
    kernel: int,
    stride: int,
    dilation: int,
    x_grad: bool,
    w_grad: bool,
) -> None:
    """Groups divide the pairs, depthwise too; a transposed one is laid at the places of its input."""
    channels, out = 4, groups * per_group
    layer = KINDS[dims, transposed](channels, out, kernel, stride, 1, dilation=dilation, groups=groups)
    layer.weight.requires_grad_(w_grad)
    given = x(2, channels, *(6, 5, 7)[:dims], grad=x_grad)
    places = given.shape[2:] if transposed else layer(given).shape[2:]
    forward = 2 * 2 * prod(places) * kernel**dims * channels * out // groups
    for device in DEVICES:
        assert counted(on(device, layer), on(device, given)) == Counted(forward, forward * (x_grad + w_grad))


def test_a_convolution_costs_what_its_patches_times_its_kernel_do() -> None:
    """A judge that knows nothing of convolutions: unfold, then one product per group."""

    def unfolded(given: Tensor, weight: Tensor) -> Tensor:
        patches = F.unfold(given, 3, padding=1, stride=2).unflatten(1, (2, -1))
        return torch.einsum("ngkp,gok->ngop", patches, weight.flatten(1).unflatten(0, (2, -1)))

    given, weight = x(2, 4, 8, 6), x(6, 2, 3, 3)
    layer = counted(lambda a, w: F.conv2d(a, w, stride=2, padding=1, groups=2), given, weight)
    assert layer == counted(unfolded, given, weight)


@pytest.mark.slow
@settings(max_examples=30)
@given(
    batch=st.integers(1, 3),
    queries=st.integers(1, 6),
    keys=st.integers(1, 6),
    size=st.integers(1, 9),
    wants=st.tuples(st.booleans(), st.booleans(), st.booleans()),
)
def test_fused_attention_costs_what_it_does_written_out(
    batch: int, queries: int, keys: int, size: int, wants: tuple[bool, bool, bool]
) -> None:
    shapes = (batch, 2, queries, size), (batch, 2, keys, size), (batch, 2, keys, size)
    given = tuple(x(*shape, grad=grad) for shape, grad in zip(shapes, wants, strict=True))
    expected = counted(written_out, *given)
    for device in DEVICES:
        assert counted(F.scaled_dot_product_attention, *on(device, given)) == expected
