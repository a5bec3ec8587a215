"""What robust rules share: a momentum before them, and how many wrong gradients they are to bear."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist.aggregation.aggregation import Aggregation, Combined, Links, Tensors
from simdist.aggregation.compression import PLAIN_SGD
from simdist.aggregation.context import Link
from simdist.errors import InputError
from simdist.program import together
from simdist.settings import Fraction, NaturalInt


class Followed(NamedTuple):
    """What a worker remembers of one gradient; empty where the rule has no use for it.

    Attributes:
        momentum: the running mean of its own.
        last: what all members agreed on last.
    """

    momentum: Tensor
    last: Tensor


class Robust(Aggregation):
    """A rule that wrong gradients of a few members cannot lead astray.

    Members compute wrong gradients, but carry the rule out rightly: bytes and bits are those of honest machines.

    Attributes:
        beta: decay of each worker's momentum ``m <- beta m + (1 - beta) G``, which is handed in for its gradient: what
            noise hides in one step shows over many (arXiv 2012.10333). 0: the gradient itself.
    """

    beta: Fraction = 0.0

    #: whether it begins from what was agreed on in the step before
    follows: ClassVar[bool] = False

    def init(self, link: Link, x: Tensor) -> Followed:
        nothing = x.flatten(-link.dims).narrow(-1, 0, 0)
        # alike on all members: a cohort must not hold it once for each
        last = link.worker.ops.alike(x.new_zeros(link.shape)) if self.follows else nothing
        return Followed(x.clone() if self.beta else nothing, last)

    async def combine(self, gradients: Tensors, states: Mapping[str, Any], links: Links) -> Combined:
        momenta = {name: state.momentum for name, state in states.items()}
        if self.beta:
            momenta = {name: self.beta * momenta[name] + (1 - self.beta) * x for name, x in gradients.items()}
            # gradient and momentum are read, the momentum is written
            await together(*(links[name].passes(self.name, x, 3.0, 1) for name, x in momenta.items()))
        last = {name: state.last for name, state in states.items()}
        means = await self.agreed(momenta if self.beta else gradients, last, links)
        follows = means if self.follows else last
        return means, {name: Followed(momenta[name], follows[name]) for name in gradients}

    @abstractmethod
    async def agreed(self, gradients: Tensors, last: Tensors, links: Links) -> dict[str, Tensor]:
        """Return what stands for the mean of the members' gradients; all as in :meth:`Aggregation.combine`.

        Args:
            last: what this returned in the step before, at first zeros; empty tensors unless the rule :attr:`follows`.
        """

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SGD,) if self.beta else ()

    def memory(self, state: Any, link: Link) -> dict[str, Tensor]:
        return {"momentum": state.momentum.flatten(-link.dims)} if self.beta else {}


class Outvoting(Robust):
    """A robust rule that is told how many members may be wrong.

    Attributes:
        faulty: f, the number of members whose gradients may be anything; null: as many as the rule bears.
    """

    faulty: NaturalInt | None = None

    @staticmethod
    @abstractmethod
    def bears(members: int) -> int:
        """Return the largest f that the rule is defined for."""

    def wrong(self, members: int) -> int:
        """Return f."""
        return self.bears(members) if self.faulty is None else self.faulty

    def check_members(self, members: int) -> None:
        if self.wrong(members) > self.bears(members):
            raise InputError(
                f"faulty: got {self.faulty} for {members} members, of which {self.name} bears {self.bears(members)}; "
                f"expected at most that, or null"
            )


def only_finite(weights: Tensor) -> Tensor:
    """Return weights with zeros for members whose gradients are no numbers, whose distances are none either."""
    return torch.where(weights.isfinite(), weights, 0)
