"""Loops, branches, checkpoints and compiled code are counted as often as they run."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor
from torch._higher_order_ops.associative_scan import associative_scan
from torch._higher_order_ops.map import map as mapped
from torch._higher_order_ops.scan import scan
from torch._higher_order_ops.while_loop import while_loop
from torch.nn.attention.flex_attention import flex_attention
from torch.utils.checkpoint import checkpoint

from tests.models.counting import DEVICES, Counted, counted, on, x

#: 5 rows, each multiplied by a 4 x 4 matrix
PRODUCT = 2 * 5 * 4 * 4


def scanned(given: Tensor, weight: Tensor) -> Tensor:
    """A product of one row with the matrix in each of five steps."""
    return scan(lambda c, y: ((c @ weight + y).tanh(), c.clone()), given[:1].clone(), given.unsqueeze(1))[0]


def mixed(given: Tensor, weight: Tensor) -> Tensor:
    """A tree of products over 4 matrices: with 2, 1 and 1 pairs, as a parallel scan has them."""
    return associative_scan(lambda a, b: a @ b, weight.expand(4, 4, 4), 0, combine_mode="generic")


def flexible(given: Tensor, weight: Tensor) -> Tensor:
    return flex_attention(given.view(1, 1, 5, 4), given.view(1, 1, 5, 4), given.view(1, 1, 5, 4))


#: name to a function of 5 x 4 data and a 4 x 4 matrix, its forward FLOPs, and its backward FLOPs to both
CONTROL: dict[str, tuple[Callable[..., Any], float, float]] = {
    "scan": (scanned, PRODUCT, 2 * PRODUCT),
    "parallel scan": (mixed, 4 * 2 * 4**3, 2 * 4 * 2 * 4**3),
    "map": (lambda a, w: mapped(lambda row, w: row[None] @ w, a, w), PRODUCT, 2 * PRODUCT),
    "while": (
        lambda a, w: while_loop(lambda i, y: i < 3, lambda i, y: (i + 1, y @ w), (torch.zeros((), dtype=torch.int), a))[
            1
        ],
        3 * PRODUCT,
        6 * PRODUCT,
    ),
    "cond": (
        lambda a, w: torch.cond(torch.ones(()) > 0, lambda y: y @ w, lambda y: y @ w @ w, (a,)),
        PRODUCT,
        2 * PRODUCT,
    ),
    "cond, otherwise": (
        lambda a, w: torch.cond(torch.ones(()) < 0, lambda y: y @ w, lambda y: y @ w @ w, (a,)),
        2 * PRODUCT,
        4 * PRODUCT,
    ),
    # the backward pass runs what it needs of the forward pass again: all, or all but the last product
    "checkpoint, reentrant": (
        lambda a, w: checkpoint(lambda y: (y @ w).tanh() @ w, a, use_reentrant=True),
        2 * PRODUCT,
        6 * PRODUCT,
    ),
    "checkpoint": (
        lambda a, w: checkpoint(lambda y: (y @ w).tanh() @ w, a, use_reentrant=False),
        2 * PRODUCT,
        5 * PRODUCT,
    ),
    "compiled": (torch.compile(lambda a, w: (a @ w).tanh() @ w, fullgraph=True), 2 * PRODUCT, 4 * PRODUCT),
    "vmap": (lambda a, w: torch.vmap(lambda row: row @ w)(a), PRODUCT, 2 * PRODUCT),
    "gradient penalty": (
        lambda a, w: torch.autograd.grad((a @ w).square().sum(), a, create_graph=True)[0],
        2 * PRODUCT,
        4 * PRODUCT,
    ),
    "inference mode": (lambda a, w: torch.inference_mode()(F.linear)(a, w), PRODUCT, 0),
}


# torch's own modules, when it traces
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("name", CONTROL)
def test_what_runs_several_times_is_counted_as_often(name: str, device: str) -> None:
    function, forward, backward = CONTROL[name]
    assert counted(function, *on(device, (x(5, 4), x(4, 4)))) == Counted(forward, backward)


@pytest.mark.filterwarnings("ignore")
def test_flex_attention_costs_what_attention_does() -> None:
    """On CPUs torch has no backward pass for it, and on meta nothing at all."""
    assert counted(flexible, x(5, 4, grad=False), x(4, 4)) == Counted(2 * 2 * 5 * 5 * 4, 0)
