"""Compare compressors with recorded outputs of public implementations on three workers.

The outputs were recorded once, at the commits listed here, in three gloo processes on the gradients of
:mod:`tests.reference_inputs`, in float64 with downcasts disabled. Each matrix is summarized by eight weighted sums
(:func:`tests.reference_inputs.sums`) of its accumulated result after one step and after ten.
"""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import torch

from simdist._src.extras.catalog.aggregation.demo import DeMo
from simdist._src.extras.catalog.aggregation.sparseloco import SparseLoCo
from simdist._src.models.workload import ParamSpec, Unit
from simdist._src.training.aggregation import Compression, powersgd
from simdist._src.training.aggregation.powersgd import PowerSGD
from simdist.program import MeshShape
from tests.reference_inputs import gradient, sums
from tests.training.aggregation.harness import feed


@dataclass(frozen=True)
class Printed:
    """A method, the matrices, and what public code printed after one step and after ten."""

    method: Compression
    shapes: tuple[tuple[int, int], ...]
    after: tuple[str, str]


PRINTED = {
    # github.com/tplr-y/CCLoco 5bfce528c54a5e2d778b351793309cd4c83153d7, with our default decay, k and bins
    "sparseloco": Printed(
        SparseLoCo(pool_blocks=False),
        ((128, 192), (96, 80)),
        (
            """
            2118.253 -72.43485 50.55891 -1901.423 60.46903 -25.37833 1511.086 -35.31954
            1317.962 -30.97829 -7.443874 -1045.268 30.11474 31.88169 610.0183 -18.00475
            """,
            """
            21632.09 22870.48 16431.62 18844.3 18832.12 20267.21 15125.56 13700.66
            4343.182 6023.51 6955.982 7774.093 5530.118 6022.071 5950.246 5771.839
            """,
        ),
    ),
    # github.com/bloc97/DeMo cab460651d61f3b439dec30b6b4e64075a8b63a3, before it takes signs
    "demo": Printed(
        DeMo(pool_blocks=False),
        ((128, 64), (96, 80)),
        (
            """
            947.9921 0.02020648 -0.00798004 -0.04087233 0.002898999 14.15346 1.457846 -0.4185515
            926.7348 -9.474567 3.350151 9.046276 -0.1707665 -1.239452 -0.6380061 3.669103
            """,
            """
            1002.308 483.0856 360.1064 305.211 180.595 250.7075 201.4978 45.66295
            951.6658 461.8186 383.6776 317.8373 233.3151 246.3801 211.8051 114.6451
            """,
        ),
    ),
    # github.com/epfml/powersgd f07be924eda568511c0ca00efdfed06b1d7e6332; the last matrix is not compressed
    "powersgd, sides in turn": Printed(
        PowerSGD(rank=2, alternate=True),
        ((12, 9), (8, 13), (4, 4)),
        (
            """
            3.085331 -0.5860031 0.2043789 -0.928006 0.1010938 -0.5856262 4.279434 -0.3295636
            7.897697 -0.7352486 -2.066203 1.669171 2.62105 -0.376988 0.2328967 -0.5789195
            8.960148 -2.204118 -1.712884 1.956392 -0.1398414 2.135866 -3.402664 1.76229
            """,
            """
            67.35712 13.10288 22.66257 27.34121 70.12131 7.312685 86.85943 29.14409
            54.56904 33.55835 35.81731 38.25769 78.01718 10.76232 93.75267 14.99116
            13.49815 -11.89495 -9.855606 11.23544 1.476873 25.50025 -9.427632 22.65328
            """,
        ),
    ),
}


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("steps", [1, 10])
@pytest.mark.parametrize("name", PRINTED)
def test_a_compression_by_its_name_is_that_of_public_code(
    name: str, steps: int, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    printed = PRINTED[name]
    # the first factor that the code was handed
    monkeypatch.setattr(powersgd, "normal", lambda shape, *_, **__: gradient(shape, 7))
    fed = feed(
        printed.method,
        MeshShape(3, 1),
        # steps are counted from 1
        lambda parameter, step, worker: gradient(printed.shapes[int(parameter)], step - 1, worker),
        engine,
        steps=steps,
        units=(
            Unit("all", tuple(ParamSpec(str(i), s, "matrix") for i, s in enumerate(printed.shapes)), 0.0, 0.0, True),
        ),
    )
    found = torch.stack([sums(sum(means[0][str(i)] for means in fed.means)) for i in range(len(printed.shapes))])
    expected = torch.tensor([float(number) for number in printed.after[steps > 1].split()], dtype=torch.float64)
    torch.testing.assert_close(found.flatten(), expected, rtol=2e-6, atol=2e-5)
