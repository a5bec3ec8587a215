"""The design of the series: its model, delays, links and target."""

from __future__ import annotations

from typing import NamedTuple

from simdist import Scenario, Sweep

RATES_MBIT = (5, 20, 80)
#: Steps between sending a fragment and merging it.
DELAYS = (0, 1, 3)
MODEL = {"width": 224, "depth": 3, "heads": 4, "hidden": 608, "context": 48, "vocabulary": 256}
#: The target for the median absolute error of the step time.
MEDIAN_ERROR = 0.06


class Case(NamedTuple):
    """One launch of ``simdist measure``, with the links' rate in Mbit/s and their one-way delay in ms."""

    rate: int
    delay: int = 5
    mesh: tuple[int, int] = (3, 1)

    @property
    def file_name(self) -> str:
        return f"{self.rate}Mbit.yaml"


CASES = [Case(rate) for rate in RATES_MBIT]


def sweep() -> Sweep:
    base = Scenario(
        workload={"name": "decoder", "corpus": "torch", "batch": 8, **MODEL},
        optimizer={"name": "adamw", "lr": 0.003},
        compression={"replicas": {"name": "error_feedback", "codec": "minmax(bits=4)"}},
    )
    streaming = {"name": "streaming_diloco", "every": 8, "fragments": 2}
    return Sweep(base=base, methods={str(delay): {"schedule": streaming | {"delay": delay}} for delay in DELAYS})
