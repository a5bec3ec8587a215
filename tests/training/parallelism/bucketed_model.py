"""User-defined modules in which every parameter belongs to a multi-parameter unit."""

from __future__ import annotations

from torch import Tensor, nn

from tests.training.parallelism.sharded_model import CLASSES, Block, loss, make_data

__all__ = ["loss", "make_data"]


class Branches(nn.Module):
    """Registers its layers in another order than that in which gradients come."""

    def __init__(self) -> None:
        super().__init__()
        self.late = nn.Linear(10, 10)
        self.early = nn.Linear(9, 10)
        self.gate = nn.Linear(9, 10, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.late(self.early(x) * self.gate(x).sigmoid())
        return out


def make_plain() -> nn.Module:
    return nn.Sequential(Branches(), Block(), Block(), Block(), nn.Linear(10, CLASSES))


def make_tied() -> nn.Module:
    """Two blocks share a matrix, whose gradient is complete with the first of them."""
    net = make_plain()
    net.get_submodule("3.up").weight = net.get_submodule("1.up").weight
    return net


def make_frozen() -> nn.Module:
    net = make_plain()
    net.get_submodule("2.up").requires_grad_(False)
    return net


def make_idle() -> nn.Module:
    """A block has a layer that nothing uses."""
    net = make_plain()
    net.get_submodule("2").idle = nn.Linear(3, 3)
    return net
