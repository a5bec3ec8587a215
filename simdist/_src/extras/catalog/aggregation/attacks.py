"""Simulated Byzantine workers that submit corrupted gradients, for testing robust aggregation.

Attackers can read the other workers' gradients at no cost. Apart from their gradients, they follow the protocol.
"""

from __future__ import annotations

from functools import partial
from statistics import NormalDist
from typing import ClassVar

from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat
from simdist._src.training.aggregation.attack_base import Attack as Attack
from simdist._src.training.aggregation.attack_base import AttackContext as AttackContext
from simdist._src.training.aggregation.attack_base import attacks as attacks
from simdist._src.worker.program.random import normal


@attacks.register("sign_flip")
class SignFlip(Attack):
    """Sign flip: attackers submit their gradient times ``-scale``.

    Checked against: Its definition only (``tests/extras/catalog/aggregation/test_attacks.py``).

    Attributes:
        scale: factor on the negated gradient.
    """

    name: str = "sign_flip"
    scale: PositiveFloat = 1.0

    async def instead(self, x: Tensor, scene: AttackContext) -> Tensor:
        return -self.scale * x


@attacks.register("noise")
class NoiseAttack(Attack):
    """Noise: attackers submit Gaussian noise instead of their gradient.

    Checked against: Its definition only (``tests/extras/catalog/aggregation/test_attacks.py``).

    Attributes:
        scale: standard deviation of the noise, relative to the RMS of the gradient that it replaces in each FSDP unit.
    """

    name: str = "noise"
    scale: PositiveFloat = 1.0

    async def instead(self, x: Tensor, scene: AttackContext) -> Tensor:
        draw = partial(normal, (x.shape[-1],), scene.worker.seed, f"attack/{scene.key}", step=scene.step)
        noise = scene.worker.ops.each(lambda index: draw(worker=index)).to(x)
        return self.scale * x.square().mean(-1, keepdim=True).sqrt() * noise


@attacks.register("inner_product")
class InnerProductAttack(Attack):
    """Inner product manipulation: attackers submit ``-scale`` times the honest mean gradient (arXiv 1903.03936).

    Checked against: Its definition only (``tests/extras/catalog/aggregation/test_attacks.py``).

    Attributes:
        scale: epsilon in the paper ("Fall of Empires"). Values from 0.1 to 1 are hard to detect; larger ones stand out.
    """

    name: str = "inner_product"
    scale: PositiveFloat = 0.1

    omniscient: ClassVar[bool] = True

    async def instead(self, x: Tensor, scene: AttackContext) -> Tensor:
        return -self.scale * await scene.honest_mean(x)


@attacks.register("a_little")
class ALittleIsEnough(Attack):
    """A Little Is Enough (ALIE): attackers submit the honest mean minus z standard deviations (arXiv 1902.06156).

    The mean and standard deviation are computed elementwise over the honest workers.

    Checked against: Its definition only (``tests/extras/catalog/aggregation/test_attacks.py``).

    Attributes:
        z: shift in standard deviations. Null uses the paper's formula: the largest shift at which the attackers and the
            honest workers beyond them still form a majority.
    """

    name: str = "a_little"
    z: PositiveFloat | None = None

    omniscient: ClassVar[bool] = True

    def check_workers(self, workers: int) -> None:
        super().check_workers(workers)
        if self.z is None and self._default_z(workers, self.workers) <= 0:
            raise InputError(
                f"z: got null with {self.workers} of {workers} workers, for which the paper's formula gives no "
                "positive shift; expected a number such as 1, or more workers"
            )

    @staticmethod
    def _default_z(workers: int, attackers: int) -> float:
        """Return the paper's default shift, in standard deviations, of the attackers' gradient from the honest mean.

        It is the largest shift at which the attackers and the honest workers beyond them still form a majority.
        """
        honest = workers - attackers
        needed = workers // 2 + 1 - attackers
        return NormalDist().inv_cdf((honest - needed) / honest) if 0 < needed < honest else 0.0

    async def instead(self, x: Tensor, scene: AttackContext) -> Tensor:
        mean = await scene.honest_mean(x)
        deviation = (await scene.honest_mean((x - mean).square())).sqrt()
        z = self._default_z(scene.worker.mesh.workers.size, scene.attackers) if self.z is None else self.z
        return mean - z * deviation
