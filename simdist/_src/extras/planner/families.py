"""The families of methods that a ranking fits to a link, each with its settings from the mildest to the strongest.

A family gives up bits before rank or interval, which cost more loss (docs/findings/slow_links.md). Every setting is
relative to the model's size, so that a small model can measure the tokens that it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from simdist._src.models.workload import Task
from simdist._src.runs.scenario import Scenario

#: The codec of each number of bits per element. At 16 bits, a method sends the dtype that all rows share.
_CODECS = {8: "int8", 4: "int4(bucket=64)", 2: "minmax(bits=2)", 1: "sign"}
_INTERVALS = (8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512)
_FRAGMENTS = 4
#: The lowest rank of 16-bit factors, as a fraction of the width. They have the bytes of 4-bit factors at rank 1/16.
_LOWEST_RANK = 1 / 64

_ADAMW = {"name": "adamw", "lr": 1e-3}
_SIGNUM = {"name": "signum", "lr": 1e-3, "momentum": 0.0}
_MUON = {"name": "muon", "lr": 0.01, "mu": 0.9, "scale": "spectral", "auxiliary": {"lr": 0.0025}}
_ORTH_DION = {"name": "orth_dion", "lr": 0.02, "form": "momentum", "auxiliary": {"lr": 0.005}}


class Knobs(NamedTuple):
    """How strongly a method reduces its traffic.

    Attributes:
        every: steps between synchronizations.
        rank: the rank as a fraction of a matrix's shorter side; None for full matrices.
        k: the elements that are kept of each 64 x 64 block; None for all.
        bits: bits per element that is sent; 16 stands for no encoding.
        low_rank_tables: whether the embedding and head are sent as low-rank factors instead of in ``bits``.
    """

    every: int = 1
    rank: float | None = None
    k: int | None = None
    bits: int = 16
    low_rank_tables: bool = False

    def describe(self) -> str:
        """Return the values that differ from a plain exchange.

        >>> Knobs(every=24, bits=2).describe(), Knobs(rank=0.125).describe()
        ('every 24, 2-bit', 'rank 1/8')
        """
        parts = [
            self.every > 1 and f"every {self.every}",
            self.rank and f"rank 1/{1 / self.rank:g}",
            self.k and f"k {self.k}",
            self.bits < 16 and f"{self.bits}-bit",
            self.low_rank_tables and "low-rank tables",
        ]
        return ", ".join(part for part in parts if part)


class ModelShape(NamedTuple):
    """What a setting's overrides depend on.

    Attributes:
        width: the shorter side of the model's largest hidden matrix.
        has_head: whether the model has a head besides its embedding.
        skips_rows: whether a batch is known to leave rows of the embedding without a gradient.
    """

    width: int
    has_head: bool = True
    skips_rows: bool = False

    @classmethod
    def measure(cls, scenario: Scenario, task: Task) -> ModelShape:
        """Return the shape of a scenario's model, which ``task`` holds."""
        params = [param for unit in task.units for param in unit.params]
        width = max((min(param.shape[-2:]) for param in params if param.role == "matrix"), default=1)
        return cls(width, any(param.role == "head" for param in params), not getattr(scenario.workload, "tied", True))


@dataclass(frozen=True, eq=False)
class Family:
    """A way to reduce the traffic between replicas, with one inner optimizer.

    Attributes:
        optimizer: the inner optimizer's section of a scenario.
        ladder: the values to search, in order of decreasing traffic.
        build: returns the other overrides of a setting.
        key: the scenario's setting that holds the interval or rank, if the family has one.
        within_replica: the values to search on a mesh with one replica; none if the family needs several.
    """

    label: str
    optimizer: Mapping[str, Any] = field(repr=False)
    ladder: tuple[Knobs, ...] = field(repr=False)
    build: Callable[[Knobs, ModelShape], dict[str, Any]] = field(repr=False)
    key: str = ""
    within_replica: tuple[Knobs, ...] = field(default=(), repr=False)

    @property
    def settings(self) -> tuple[Setting, ...]:
        """The settings of the ladder, the mildest first."""
        return tuple(Setting(self, knobs) for knobs in self.ladder)


class Setting(NamedTuple):
    """One configuration of a family. Its ``knobs`` need not be on the family's ladder."""

    family: Family
    knobs: Knobs

    @property
    def name(self) -> str:
        """The family's label with the values, as in ``MuLoCo (every 24, 2-bit)``."""
        values = self.knobs.describe()
        return f"{self.family.label} ({values})" if values else self.family.label

    def build_overrides(self, shape: ModelShape) -> dict[str, Any]:
        """Return the overrides that turn AdamW with gradients averaged in every step into this method."""
        overrides = self.family.build(self.knobs, shape)
        return {**overrides, "optimizer": {**self.family.optimizer, **overrides.get("optimizer", {})}}


def _encode(bits: int, **options: float) -> dict[str, Any] | None:
    return {"name": "error_feedback", "codec": _CODECS[bits], **options} if bits < 16 else None


def _factor(fraction: float, shape: ModelShape) -> dict[str, Any]:
    return {"name": "powersgd", "rank": max(1, round(fraction * shape.width))}


def _compress_gradients(matrix: dict[str, Any] | None, knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    """Return the compression of the hidden matrices, with that of the embedding and head, which all families share."""
    bits = max(4, knobs.bits)
    embedding = head = _factor(_LOWEST_RANK, shape) if knobs.low_rank_tables else _encode(bits)
    if head is None:
        return {}
    if shape.skips_rows and not knobs.low_rank_tables:
        embedding = {"name": "touched_rows", "codec": _CODECS[bits]}
    if matrix == embedding == head:
        return {"compression.replicas": head}
    groups = {"matrix": matrix, "embedding": embedding, "head": shape.has_head and head}
    return {"compression.replicas": {"groups": {role: group for role, group in groups.items() if group}}}


def _build_encoded(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    return _compress_gradients(_encode(knobs.bits), knobs, shape)


def _build_orth_dion(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    codec = {"factor_codec": _CODECS[knobs.bits]} if knobs.bits < 16 else {}
    return {"optimizer": {"rank_fraction": knobs.rank, **codec}, **_compress_gradients(None, knobs, shape)}


def _build_powersgd(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    assert knobs.rank
    return {"compression.replicas": _factor(knobs.rank, shape)}


def _build_demo(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    return {"compression.replicas": {"name": "demo", "k": knobs.k}}


def _build_local(schedule: dict[str, Any], bits: int) -> dict[str, Any]:
    compression = _encode(bits, decay=0.9)  # MuLoCo's decay
    return {"schedule": schedule, **({"compression.replicas": compression} if compression else {})}


def _build_diloco(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    return _build_local({"name": "diloco", "every": knobs.every}, knobs.bits)


def _build_muloco(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    return {"schedule": {"name": "muloco", "every": knobs.every, "compression": _encode(knobs.bits, decay=0.9)}}


def _build_streaming(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    # Each fragment may use the link until the next one is sent.
    timing = {"every": knobs.every, "fragments": _FRAGMENTS, "delay": knobs.every // _FRAGMENTS}
    return _build_local({"name": "streaming_diloco", **timing}, knobs.bits)


def _build_sparseloco(knobs: Knobs, shape: ModelShape) -> dict[str, Any]:
    return {"schedule": {"name": "sparseloco", "every": knobs.every}}


_ENCODED = (*(Knobs(bits=bits) for bits in (8, 4, 1)), Knobs(bits=1, low_rank_tables=True))
# The README of microsoft/dion reports that rank 1/4 nearly matches full rank at 3B parameters.
_LOW_RANK = (
    *(Knobs(rank=1 / 4, bits=bits) for bits in (16, 8, 4)),
    *(Knobs(rank=rank, bits=4) for rank in (1 / 8, 1 / 16)),
    Knobs(rank=1 / 16, bits=4, low_rank_tables=True),
)
_POWERSGD = tuple(Knobs(rank=rank) for rank in (1 / 16, 1 / 32, _LOWEST_RANK))
_LOCAL = (Knobs(4), Knobs(4, bits=4), Knobs(8, bits=4), *(Knobs(every, bits=2) for every in _INTERVALS))

ADAMW = Family("AdamW", _ADAMW, (Knobs(),), _build_encoded, within_replica=(Knobs(),))
MUON = Family("Muon", _MUON, (Knobs(),), _build_encoded, within_replica=(Knobs(),))
#: The families that continue a plain optimizer's ladder, by encoding its gradients.
ENCODED = {
    family: Family(f"Encoded {family.label}", family.optimizer, _ENCODED, _build_encoded) for family in (ADAMW, MUON)
}
_RANKS = tuple(Knobs(rank=1 / n) for n in (4, 8, 16))
ORTH_DION = Family("Orth-Dion", _ORTH_DION, _LOW_RANK, _build_orth_dion, "optimizer.rank_fraction", _RANKS)
FAMILIES = (
    ADAMW,
    MUON,
    ORTH_DION,
    *ENCODED.values(),
    Family("PowerSGD", _ADAMW, _POWERSGD, _build_powersgd, "compression.replicas.rank"),
    Family("DeMo", _SIGNUM, tuple(Knobs(k=k) for k in (32, 16, 8)), _build_demo, "compression.replicas.k"),
    Family("DiLoCo", _ADAMW, _LOCAL, _build_diloco, "schedule.every"),
    Family("MuLoCo", _MUON, _LOCAL, _build_muloco, "schedule.every"),
    Family("SparseLoCo", _ADAMW, tuple(map(Knobs, (4, *_INTERVALS))), _build_sparseloco, "schedule.every"),
    Family("Streaming DiLoCo", _ADAMW, _LOCAL, _build_streaming, "schedule.every"),
    Family("Streaming Muon", _MUON, _LOCAL, _build_streaming, "schedule.every"),
)
