"""The published token multipliers against which the toy is measured. README.md says how they are derived."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from simdist._src.extras.planner.families import FAMILIES, Knobs, Setting
from simdist._src.extras.planner.published_losses import PUBLISHED_LOSSES

#: A final loss is taken to be proportional to the tokens to the power of minus this.
LOSS_EXPONENT = 0.044
#: The toy's replicas for a method whose losses do not depend on their number.
ANY_REPLICAS = 4


class Method(NamedTuple):
    """A published method as a setting of a family, on a number of replicas."""

    family: str
    knobs: Knobs = Knobs()
    replicas: int = ANY_REPLICAS

    @property
    def setting(self) -> Setting:
        return Setting(next(family for family in FAMILIES if family.label == self.family), self.knobs)


class Published(NamedTuple):
    """The tokens that a method needed at one size, over those of ``baseline``, which is a family's label."""

    team: str
    method: Method
    parameters: float
    multiplier: float
    baseline: str = "AdamW"


#: By the identifier of a paper of ``PUBLISHED_LOSSES``, its team.
_TEAMS = {"2503.09799": "DiLoCo", "2501.18512": "DiLoCo", "2505.23725": "MuLoCo"}
#: By schedule, the family and the bits that the papers of ``PUBLISHED_LOSSES`` send.
_FAMILIES = {
    "every_step": ("Muon", 16),
    "diloco": ("DiLoCo", 16),
    "muloco": ("MuLoCo", 16),
    "streaming_diloco": ("Streaming DiLoCo", 4),
}
_MUON = Method("Muon")
#: The further sources: team, method, and the multipliers by parameters, with one for each token budget.
_OTHERS: tuple[tuple[str, Method, Mapping[float, tuple[float, ...]]], ...] = (
    # Wen, Hall, Ma and Liang, arXiv 2509.02046, from 20 tokens per parameter upward (WhenWen/marin, da805924)
    (
        "Marin",
        _MUON,
        {
            134e6: (0.68, 0.73, 0.74, 0.74),
            302e6: (0.75, 0.82, 0.82, 0.80),
            537e6: (0.75, 0.80, 0.81),
            1.21e9: (0.83, 0.88, 0.87),
        },
    ),
    # marin-community/speedrun, 8c942e9
    ("Marin", _MUON, {154e6: (0.73,), 300e6: (0.85,), 602e6: (0.83,), 1.43e9: (0.84,)}),
    # arXiv 2411.10438, from the README of AGI-Arena/MARS, 4831e28
    ("MARS", _MUON, {125e6: (1.13,), 355e6: (0.97,), 770e6: (1.11,)}),
    # arXiv 2501.18512, Table 5, in a text conversion
    (
        "DiLoCo",
        Method("DiLoCo", Knobs(every=30), 2),
        {35e6: (1.21,), 100e6: (1.15,), 200e6: (1.08,), 300e6: (1.08,), 500e6: (1.09,), 1e9: (1.00,)},
    ),
    # arXiv 2607.03011, second-hand
    ("IsoLoCo", Method("DiLoCo", Knobs(every=30), 4), {178e6: (1.27,)}),
    # arXiv 2508.15706v3, second-hand
    ("SparseLoCo", Method("DiLoCo", Knobs(every=15), 8), {512e6: (1.79,)}),
    ("SparseLoCo", Method("SparseLoCo", Knobs(every=15), 8), {512e6: (1.09,)}),
)
#: Orth-Dion's multipliers over Muon at 320M by rank, from its authors' curves (docs/findings/orth_dion.md).
_ORTH_DION = {1 / 2: 1.38, 1 / 4: 1.73, 1 / 8: 2.23}


def list_published() -> Iterator[Published]:
    """Yield every comparison."""
    for entry in PUBLISHED_LOSSES:
        family, bits = _FAMILIES[entry.schedule]
        team = next(team for paper, team in _TEAMS.items() if paper in entry.source)
        method = Method(family, Knobs(every=entry.interval, bits=bits), entry.replicas or ANY_REPLICAS)
        yield Published(team, method, entry.parameters, (entry.loss / entry.baseline_loss) ** (1 / LOSS_EXPONENT))
    for team, method, by_size in _OTHERS:
        yield from (Published(team, method, size, value) for size, values in by_size.items() for value in values)
    for rank, value in _ORTH_DION.items():
        yield Published("Orth-Dion", Method("Orth-Dion", Knobs(rank=rank)), 320e6, value, "Muon")
