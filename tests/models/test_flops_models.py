"""FLOPs of whole models match closed forms and published figures, with no uncounted operations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

from tests.models import char_lstm, resnet, vit
from tests.models.counting import DEVICES, Counted, counted, on, x

# -- transformers ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("device", DEVICES)
def test_a_gpt2_block_costs_24_b_t_d_squared_and_4_b_t_squared_d(device: str) -> None:
    """Narayanan et al., arXiv 2104.04473, appendix: a layer's forward pass is 24 B T d^2 + 4 B T^2 d FLOPs."""
    batch, context, width = 2, 32, 48
    forward = 24 * batch * context * width**2 + 4 * batch * context**2 * width
    given = on(device, x(batch, context, width))
    assert counted(on(device, vit.Block(0.0, width, 4)), given) == Counted(forward, 2 * forward)


@pytest.mark.external
@pytest.mark.slow
def test_vit_tiny_costs_what_is_published() -> None:
    """ViT-Ti/16 at 224 x 224 (arXiv 2012.12877): 1.3 GFLOPs (multiply-adds) in DeiT's table of models."""
    width, tokens = 192, 197
    patches = 196 * 3 * 16 * 16 * width
    blocks = 12 * (12 * tokens * width**2 + 2 * tokens**2 * width)
    found = counted(on("meta", vit.ViT(width, 12, 3, 16, 196)), on("meta", x(1, 3, 224, 224, grad=False)))
    assert found == Counted(
        2 * (patches + blocks + width * vit.CLASSES), 2 * (patches + 2 * (blocks + width * vit.CLASSES))
    )
    assert found.forward / 2 == pytest.approx(1.3e9, rel=0.04)


# -- convolutional networks --------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.external
def test_resnet18_costs_what_is_published() -> None:
    """1.814e9 multiply-adds at 224 x 224 (torchvision's table of weights: GFLOPS 1.81)."""
    stem = 112**2 * 64 * 3 * 49
    first = 4 * 56**2 * 64 * 64 * 9
    # each later stage has half the places and twice the channels: 64 to 128 stands for them all
    later = 3 * (28**2 * (64 * 128 * 9 + 3 * 128 * 128 * 9 + 64 * 128))
    assert stem + first + later + 512 * 1000 == 1_814_073_344
    rest = first + later + 512 * resnet.CLASSES
    found = counted(on("meta", resnet.ResNet18(64)), on("meta", x(1, 3, 224, 224, grad=False)))
    # the stem has no gradient of the image to make
    assert found == Counted(2 * (stem + rest), 2 * (stem + 2 * rest))


# -- others ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("device", DEVICES)
def test_a_character_lstm_costs_its_closed_form(device: str) -> None:
    batch, steps, hidden = 4, char_lstm.TIME, char_lstm.HIDDEN
    forward = char_lstm.forward_flops(batch)
    found = counted(on(device, char_lstm.model()), torch.zeros(batch, steps, dtype=torch.long, device=device))
    # the states of zeros that both layers start with want no gradient
    assert found == Counted(forward, 2 * forward - 2 * (2 * batch * 4 * hidden * hidden))


def expert_choice(tokens: Tensor, router: Tensor, up: Tensor, down: Tensor) -> Tensor:
    """Stacked experts, each of which takes its best tokens (arXiv 2202.09368)."""
    weights, chosen = (tokens @ router).softmax(0).T.topk(6)
    inner = torch.bmm(torch.bmm(tokens[chosen], up).relu(), down) * weights[..., None]
    return torch.zeros_like(tokens).index_add(0, chosen.flatten(), inner.flatten(0, 1))


def rotary(tokens: Tensor, weight: Tensor) -> Tensor:
    """Rotary embedding with complex numbers, as in Llama's own code."""
    angles = torch.outer(
        torch.arange(tokens.shape[1], device=tokens.device).float(), torch.ones(4, device=tokens.device)
    )
    turned = torch.view_as_complex(tokens.unflatten(-1, (4, 2))) * torch.polar(torch.ones_like(angles), angles)
    return F.rms_norm(torch.view_as_real(turned).flatten(-2), (8,)) @ weight


def state_space(tokens: Tensor, weight: Tensor) -> Tensor:
    """Mamba's recurrence by hand: elementwise but for the projections."""
    gate, inner = F.softplus(tokens @ weight), tokens @ weight.mT
    state, states = torch.zeros_like(tokens[:, 0]), []
    for step in range(tokens.shape[1]):
        state = torch.exp(-gate[:, step]) * state + inner[:, step]
        states.append(state)
    return torch.stack(states, 1).cumsum(1)


def graph_layer(nodes: Tensor, weight: Tensor) -> Tensor:
    """Messages along edges, gathered and added up."""
    edges = torch.tensor([[0, 1, 2, 3], [1, 2, 3, 0]], device=nodes.device)
    sent = (nodes @ weight)[edges[0]]
    degree = torch.zeros(len(nodes), 1, device=nodes.device).scatter_add(0, edges[1:].T, torch.ones_like(sent[:, :1]))
    return torch.zeros_like(nodes).scatter_reduce(0, edges[1, :, None].expand_as(sent), sent, "sum") / degree.clamp(
        min=1
    )


def u_net(image: Tensor, down: Tensor, up: Tensor) -> Tensor:
    """Down, up by interpolation, joined; with a time embedding, group norm, padding and dropout, as in diffusion."""
    inner = F.group_norm(F.avg_pool2d(F.conv2d(F.pad(image, (1, 1, 1, 1), "reflect"), down), 2), 2)
    inner = F.dropout(F.silu(inner + torch.arange(4, device=image.device).float().cos()[:, None, None]), 0.1)
    back = F.interpolate(inner, scale_factor=2, mode="bilinear") + F.interpolate(inner, scale_factor=2)
    return F.conv2d(F.pixel_shuffle(torch.cat([back, back], 1), 2), up).clamp(-1, 1)


def losses(logits: Tensor, weight: Tensor) -> list[Tensor]:
    """Losses, norms, sorting, sampling with indices: none of it is a product but the first line."""
    logits = logits @ weight
    target = logits.detach().argmax(-1)
    order = logits.sort(-1).values.diff().abs().mean()
    return [
        F.cross_entropy(logits, target, label_smoothing=0.1),
        F.kl_div(logits.log_softmax(-1), logits.detach().softmax(-1), reduction="batchmean"),
        F.smooth_l1_loss(logits, torch.zeros_like(logits)) + F.huber_loss(logits, torch.ones_like(logits)),
        F.binary_cross_entropy_with_logits(logits, torch.ones_like(logits)),
        F.cosine_similarity(logits, logits.roll(1, 0)).sum() + torch.linalg.vector_norm(logits) + order,
        logits.logsumexp(-1).sum() + logits.topk(2).values.sum() + torch.where(logits > 0, logits, -logits).sum(),
        F.gumbel_softmax(logits, hard=True).sum() + logits.cummax(-1).values.sum() + logits.tril().std(),
        F.one_hot(target, logits.shape[-1]).float().mul(logits).sum() + F.normalize(logits).sum(),
    ]


#: name to a function, its inputs and the FLOPs of its forward pass
TYPICAL: dict[str, tuple[Callable[..., Any], Sequence[Tensor], float]] = {
    "expert choice": (
        expert_choice,
        (x(24, 16), x(16, 4), x(4, 16, 32), x(4, 32, 16)),
        2 * 24 * 16 * 4 + 2 * 2 * 4 * 6 * 16 * 32,
    ),
    "rotary": (rotary, (x(2, 6, 8), x(8, 8)), 2 * 12 * 64),
    "state space": (state_space, (x(2, 6, 8), x(8, 8)), 2 * 2 * 12 * 64),
    "graph": (graph_layer, (x(5, 8), x(8, 8)), 2 * 5 * 64),
    "u-net": (u_net, (x(1, 4, 8, 8), x(4, 4, 3, 3), x(1, 2, 1, 1)), 2 * (64 * 4 * 4 * 9 + 256 * 2)),
    "losses": (losses, (x(4, 6), x(6, 6)), 2 * 4 * 36),
}


@pytest.mark.slow
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("name", TYPICAL)
def test_typical_layers_raise_no_false_alarm(name: str, device: str) -> None:
    function, inputs, forward = TYPICAL[name]
    assert counted(function, *on(device, tuple(inputs))) == Counted(forward, 2 * forward)
