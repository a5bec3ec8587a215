"""What decides seconds and no values: mesh, network, compute and overlap.

A scenario has them among others. By themselves they are what a recorded run is priced under, which takes no torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, Protocol, TypeAlias

from pydantic import AfterValidator, BeforeValidator, Field, SerializeAsAny, model_validator

from simdist.communication.algorithms import collectives_named
from simdist.errors import InputError
from simdist.machine.limits import WORKERS
from simdist.named_config import Kind, plain, problem
from simdist.network.topology import Topology, topologies
from simdist.program import MeshShape
from simdist.settings import PositiveInt, Settings, Taking
from simdist.timing.compute.settings import STRAGGLERS, ComputeSettings
from simdist.timing.overlap import Overlap, overlaps

NETWORK = Kind(topologies, Topology, "simdist.network", key="topology", default="star")
OVERLAP = Kind(overlaps, Overlap, "simdist.timing.overlap", key="policy", default="none")


class MeshSettings(Settings):
    """The worker mesh: DDP is R x 1, FSDP is 1 x F, HSDP is R x F.

    Attributes:
        replicas: copies of the model, R.
        shards: workers that share each copy, F.
        workers: says nothing new, but is checked: replicas x shards.
        reshard_after_forward: whether an FSDP unit is gathered again for the backward pass; null is FSDP2's own
            default: all units but the root.
        gradient_sync: when gradients are averaged over the replicas: ``by_unit``, each unit's after its backward pass,
            under those that follow (FSDP2 on a mesh of replicas and shards, DDP); or ``once``, those of all units
            together after the backward pass, so that they cross slow links once. Null: once where the optimizer brings
            replicas together by factors (microsoft/dion gives FSDP the shards alone), else by unit.
        matrix_batches: what an optimizer for matrices works on at a time. Null: all matrices of the model, whose
            factors then travel together (merged, the megabatches of microsoft/dion's Muon, NorMuon and Dion2);
            ``owners``: a matrix of equal shape for each owner, three batches under way, as published in its Dion.
    """

    replicas: PositiveInt = 1
    shards: PositiveInt = 1
    workers: PositiveInt | None = None
    reshard_after_forward: bool | None = None
    gradient_sync: Literal["by_unit", "once"] | None = None
    matrix_batches: Literal["owners"] | None = None

    @model_validator(mode="after")
    def _workers_agree(self) -> MeshSettings:
        WORKERS.check(self.replicas * self.shards, f"{self.replicas} replicas x {self.shards} shards")
        if self.workers is not None and self.workers != self.replicas * self.shards:
            raise ValueError(
                f"got workers {self.workers} with {self.replicas} replicas x {self.shards} shards; "
                f"expected workers {self.replicas * self.shards}, or a mesh whose product is {self.workers}"
            )
        return self

    @property
    def shape(self) -> MeshShape:
        return MeshShape(self.replicas, self.shards)


def _with_known_plan(network: Topology) -> Topology:
    try:
        collectives_named(network.collectives)
    except InputError as error:
        raise problem("network", "collectives", network.collectives, str(error)) from error
    return network


#: fields of a section's own kind
NetworkSetting: TypeAlias = Annotated[
    Taking[SerializeAsAny[Topology]], BeforeValidator(NETWORK.choose), AfterValidator(_with_known_plan)
]
OverlapSetting: TypeAlias = Annotated[Taking[SerializeAsAny[Overlap]], BeforeValidator(OVERLAP.choose)]


class Timed(Protocol):
    """Anything that says what decides seconds: :class:`Conditions`, or a whole scenario."""

    @property
    def mesh(self) -> MeshSettings: ...

    @property
    def network(self) -> Topology: ...

    @property
    def compute(self) -> ComputeSettings: ...

    @property
    def overlap(self) -> Overlap: ...

    @property
    def workers(self) -> int: ...


class Conditions(Settings):
    """What a recorded run is priced under: the sections of a scenario of these names."""

    #: which of its parts are chosen by name
    kinds: ClassVar[tuple[Kind, ...]] = (NETWORK, OVERLAP, STRAGGLERS)

    mesh: MeshSettings = Field(default_factory=MeshSettings)
    network: NetworkSetting = Field(default_factory=lambda: NETWORK.choose("star"))
    compute: ComputeSettings = Field(default_factory=ComputeSettings)
    overlap: OverlapSetting = Field(default_factory=lambda: OVERLAP.choose("none"))

    @model_validator(mode="after")
    def _go_together(self) -> Conditions:
        check_together(self)
        return self

    @property
    def workers(self) -> int:
        """Number of emulated training participants."""
        return self.mesh.shape.workers

    def to_dict(self) -> Mapping[str, Any]:
        """Return them as plain data."""
        data: Mapping[str, Any] = plain(self, self.kinds)
        return data


def check_together(timed: Timed, timeless: bool = True) -> None:
    """Raise ValueError where what decides seconds does not fit together.

    Args:
        timeless: whether no value depends on time (:class:`simdist.schedules.schedule.Schedule`).
    """
    mesh = f"{timed.mesh.replicas} x {timed.mesh.shards} = {timed.workers} workers"
    for worker in timed.compute.speeds:
        if worker >= timed.workers:
            raise ValueError(
                f"compute.speeds: got worker {worker} for {mesh}; expected worker indices from 0 to {timed.workers - 1}"
            )
    if timed.compute.profile is not None and not timeless:
        raise ValueError(
            f"compute.profile: got {timed.compute.profile!r} with a schedule whose workers take what arrives "
            "first, so that no step is known before it is priced; expected compute.profile: null"
        )
    if (wrong := timed.overlap.problem(timed.mesh.shards, timeless)) is not None:
        raise ValueError(f"overlap.policy: {wrong}")
