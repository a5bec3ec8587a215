"""The settings that determine simulated time: mesh, network, compute and overlap.

These sections are part of every scenario. They can also be loaded alone, without PyTorch, to re-simulate a recorded run
under another network.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, Protocol, TypeAlias

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    SerializeAsAny,
    ValidatorFunctionWrapHandler,
    field_validator,
    model_validator,
)

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import WORKER_LIMIT
from simdist._src.base.settings import Coerced, PositiveInt, Settings
from simdist._src.base.settings.named_config import ComponentKind, make_validation_error, to_plain_data
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.network.builtin_topologies.rail_optimised import H100_SERVER_RATE, RailOptimised
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.network.topology import Topology, topologies
from simdist._src.clock.timing.compute.device_specs import CUSTOM, PCIE
from simdist._src.clock.timing.compute.settings import STRAGGLERS, ComputeSettings, find_fastest_group
from simdist._src.clock.timing.overlap import Dataflow, NoOverlap, Overlap, overlaps
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.transfer_labels import ExchangeOptions

NETWORK = ComponentKind(topologies, Topology, "simdist._src.clock.network", key="topology", default="star")
OVERLAP = ComponentKind(overlaps, Overlap, "simdist._src.clock.timing.overlap", key="policy", default="dataflow")
#: Network settings for a cluster of servers with NVLink and one NIC per GPU.
FAST_CLUSTER = {"topology": "rail-optimised", "bandwidth": "400Gbit/s", "latency": "1us", "collectives": "nccl"}


class MeshSettings(Settings):
    """The device mesh of R replicas, P pipeline stages and F shards. DDP has only replicas, and FSDP only shards.

    Attributes:
        replicas: number of copies of the model, R.
        shards: number of workers across which each copy, or each of its stages, is sharded, F.
        sharding: which tensors are sharded. ``full`` is FSDP or ZeRO-3. With ``optimizer`` (ZeRO-1), every worker keeps
            the whole parameters and gradients, and gathers the updated parameters once per step. ``gradients`` (ZeRO-2)
            also reduce-scatters the gradients after each micro-batch, and keeps only its shard of them.
        stages: number of pipeline stages into which each copy is split, P; a step has ``accumulate`` micro-batches
            (docs/parallelism.md#pipelines).
        split_at: the FSDP units with which the stages after the first begin, such as ``[blocks.3]``. Null balances the
            stages' FLOPs.
        tensor: number of adjacent workers, T, that split every layer of a decoder and share its batch. Only ``simdist
            plan`` supports more than 1 (docs/parallelism.md#tensor-and-expert-parallelism).
        sequence_parallel: whether tensor-parallel workers also split the norms and the residual stream along the
            sequence.
        experts: number of consecutive shards, N, among which each layer's experts are divided. They exchange tokens
            instead of gathering the experts. N must divide ``shards``, and each expert is sharded over F / N workers.
            Only ``simdist plan`` supports more than 1 (docs/parallelism.md#tensor-and-expert-parallelism).
        workers: optional total number of workers; if set, it must equal replicas x stages x shards x tensor.
        reshard_after_forward: whether an FSDP unit is freed after the forward pass and gathered again for the backward
            pass; null uses the FSDP2 default, which reshards all units except the root. Pipeline stages gather once per
            step unless this is true. A divisor N > 1 of ``shards`` keeps a copy of every unit on each N consecutive
            workers, such as a server's, which gather it among themselves (docs/time.md). As in FSDP2, 1 is false.
        gradient_sync: when gradients are averaged across replicas. ``by_unit`` averages each unit after its backward
            pass, overlapping with the remaining units (as in DDP and FSDP2's HSDP). ``once`` averages all units
            together after the backward pass. Null selects ``by_unit``, with two exceptions: the optimizer synchronizes
            the replicas itself with low-rank matrices (as in microsoft/dion), or the shards compress each gradient
            matrix jointly (the compressor's option ``matrices: whole``).
        matrix_batches: how an optimizer such as Muon batches the weight matrices. Null processes all matrices at once
            and fuses their collectives (like Muon, NorMuon and Dion2 in microsoft/dion). With ``owners``, a batch has
            one equally shaped matrix per participating worker, and three batches are in flight (like Dion there).
        send_padding: whether padding is sent and charged (bytes, compute and planned memory), as in microsoft/dion.
            Each stack of equally shaped matrices is padded with all-zero ones to a multiple of the number of workers
            that compute its updates. Null is true with ``matrix_batches: owners``, and otherwise false.
        one_hop: whether two replicas average by exchanging their whole payloads. That sends as many bytes as an
            all-reduce, and waits for the link's latency once instead of twice. No result is sent back, so a quantizer
            rounds only once. With a low-rank optimizer such as Dion and no sharding, both replicas then orthonormalize
            all factors, instead of half each. It has no effect with more than two replicas.
        shard_dim: the dimension along which parameters are sharded. Null uses dimension 0 and pads it to a multiple of
            ``shards``, as FSDP2 does. If padding adds over 10 % to a parameter, ``auto`` picks the dimension with the
            least padding (like ``Shard(1)`` in torchtitan). An example is a stack of 4 experts on 8 shards.
    """

    replicas: PositiveInt = 1
    shards: PositiveInt = 1
    sharding: Literal["optimizer", "gradients", "full"] = "full"
    stages: PositiveInt = 1
    split_at: tuple[str, ...] | None = None
    tensor: PositiveInt = 1
    sequence_parallel: bool = True
    experts: PositiveInt = 1
    workers: PositiveInt | None = None
    reshard_after_forward: bool | PositiveInt | None = None
    gradient_sync: Literal["by_unit", "once"] | None = None
    matrix_batches: Literal["owners"] | None = None
    send_padding: bool | None = None
    one_hop: bool = False
    shard_dim: Literal["auto"] | None = None

    @field_validator("reshard_after_forward", mode="wrap")
    @classmethod
    def _parse_resharding(cls, value: Any, parse: ValidatorFunctionWrapHandler) -> Any:
        if str(value) in ("1", "1.0"):  # groups of one worker, each of which keeps the whole unit
            return False
        try:
            return parse(value)
        except ValueError:
            raise ValueError(f"got {value!r}; expected true or false, or a number of workers") from None

    @model_validator(mode="after")
    def _check_workers(self) -> MeshSettings:
        shape = self.shape
        WORKER_LIMIT.check(shape.workers, str(shape))
        if self.workers is not None and self.workers != shape.workers:
            raise ValueError(
                f"got workers {self.workers} with {shape}; "
                f"expected workers {shape.workers}, or a mesh whose product is {self.workers}"
            )
        if self.shards % self.experts:
            raise ValueError(
                f"got experts {self.experts} with shards {self.shards}; expected a divisor of {self.shards}, because "
                "the shards divide the experts among themselves"
            )
        # With one shard the setting has no effect, so that a base scenario can leave its mesh to a sweep.
        if self.shards > 1 and self.shards % (self.reshard_after_forward or 1):
            raise ValueError(
                f"got reshard_after_forward {self.reshard_after_forward} with shards {self.shards}; expected a divisor "
                f"of {self.shards}, true or false"
            )
        if self.split_at is not None and len(self.split_at) != self.stages - 1:
            raise ValueError(
                f"got split_at {list(self.split_at)} with stages {self.stages}; expected stages "
                f"{len(self.split_at) + 1}, or one unit for each stage after the first"
            )
        return self

    @property
    def exchange_options(self) -> ExchangeOptions:
        """The pair of flags ``(one_hop, sends_padding)`` that controls how data-parallel replicas exchange tensors.

        With ``one_hop``, two replicas swap whole tensors instead of running an all-reduce. With ``sends_padding``,
        workers also send the all-zero matrices that pad a batch of same-shaped parameters.
        """
        sends_padding = self.matrix_batches == "owners" if self.send_padding is None else self.send_padding
        return ExchangeOptions(self.one_hop, sends_padding)

    def describe_size(self) -> str:
        """Return the mesh's size as a product, such as ``2 x 4 = 8 workers``."""
        stages = f" x {self.stages}" if self.stages > 1 else ""
        tensor = f" x {self.tensor}" if self.tensor > 1 else ""
        return f"{self.replicas}{stages} x {self.shards}{tensor} = {self.shape.workers} workers"

    @property
    def shape(self) -> MeshShape:
        size = int(self.reshard_after_forward or 1)
        secondary = size if size < self.shards else 1
        return MeshShape(self.replicas, self.shards, self.stages, self.tensor, self.experts, secondary)


def resize_shards(mesh: MeshSettings, shards: int) -> dict[str, Any]:
    """Return the overrides that give ``mesh`` this many shards, and shrink the groups that must divide them."""
    settings = {"mesh.shards": shards}
    if shards % mesh.experts:
        settings["mesh.experts"] = math.gcd(mesh.experts, shards)
    if mesh.reshard_after_forward and shards % mesh.reshard_after_forward:
        size = math.gcd(mesh.reshard_after_forward, shards)
        settings["mesh.reshard_after_forward"] = size if size > 1 else True
    return settings


def _check_collectives(network: Topology) -> Topology:
    try:
        collectives_named(network.collectives)
    except InputError as error:
        raise make_validation_error("network", "collectives", network.collectives, str(error)) from error
    return network


#: Field types for sections whose class is selected by name.
NetworkSetting: TypeAlias = Annotated[
    Coerced[SerializeAsAny[Topology]], BeforeValidator(NETWORK.instantiate), AfterValidator(_check_collectives)
]
OverlapSetting: TypeAlias = Annotated[Coerced[SerializeAsAny[Overlap]], BeforeValidator(OVERLAP.instantiate)]


class HasTimingConfig(Protocol):
    """Any object with the settings that determine simulated time: mesh, network, compute and overlap."""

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
    """The mesh, network, compute and overlap settings, which suffice to re-simulate the timing of a recorded run."""

    #: The kinds of sections whose class is selected by name.
    kinds: ClassVar[tuple[ComponentKind, ...]] = (NETWORK, OVERLAP, STRAGGLERS)

    mesh: MeshSettings = Field(default_factory=MeshSettings)
    network: NetworkSetting = Field(default_factory=lambda: NETWORK.instantiate("star"))
    compute: ComputeSettings = Field(default_factory=ComputeSettings)
    overlap: OverlapSetting = Field(default_factory=Dataflow)

    @model_validator(mode="after")
    def _check_consistent(self) -> Conditions:
        resolve_defaults(self)
        check_timing_config(self)
        return self

    @property
    def workers(self) -> int:
        """The number of emulated workers."""
        return self.mesh.shape.workers

    def to_dict(self) -> Mapping[str, Any]:
        """Return the mesh, network, compute and overlap settings as nested dicts and lists."""
        data: Mapping[str, Any] = to_plain_data(self, self.kinds)
        return data


def get_server_rate(compute: ComputeSettings) -> float:
    """Return the bit/s between a device and its server's switch, or the lowest among several devices.

    A custom device has PCIe, and a CPU an H100's rate.
    """
    rates = (PCIE if group.device == CUSTOM else group.sheet.links for group in compute.list_devices())
    return min(8 * rate if rate else H100_SERVER_RATE for rate in rates)


def resolve_defaults(timed: HasTimingConfig, timeless: bool = True) -> None:
    """Fill in the defaults that follow from other sections, while the frozen settings ``timed`` are validated.

    Args:
        timeless: whether the schedule's results are independent of timing, without which nothing can overlap.
    """
    fields = vars(timed)
    if not timeless and timed.overlap == Dataflow():
        fields["overlap"] = NoOverlap()
    network = timed.network
    if isinstance(network, RailOptimised | Sites) and (
        network.server_bandwidth is None or "server_bandwidth" not in network.model_fields_set
    ):
        fields["network"] = network.model_copy(update={"server_bandwidth": get_server_rate(timed.compute)})
        # The section may be reused with another device.
        timed.network.model_fields_set.discard("server_bandwidth")


def check_overlap_source(overlap: Overlap, launched: bool) -> None:
    """Raise InputError if the compute/communication ``overlap`` policy does not suit the training loop.

    A user's own script (``launched``) cannot use ``ddp`` or ``fsdp``. simdist's built-in loop cannot use ``streams``.
    """
    if launched and not overlap.suits_scripts:
        raise InputError(
            f"overlap.policy: got {overlap.policy!r} for a launched script, whose own streams decide what overlaps; "
            "expected 'streams' or 'none'"
        )
    if not launched and not overlap.suits_scenarios:
        raise InputError(
            f"overlap.policy: got {overlap.policy!r}, which needs the streams that `simdist launch` records; expected "
            "'dataflow', 'ddp', 'fsdp' or 'none' for a scenario"
        )


def check_timing_config(timed: HasTimingConfig, timeless: bool = True) -> None:
    """Raise ValueError if the compute or overlap settings in ``timed`` conflict with its device mesh or each other.

    ``timeless`` means that training results are independent of timing, such as the order in which messages arrive.
    Simulating DDP's or FSDP's overlap of communication with computation requires ``timeless``.
    """
    mesh = timed.mesh.describe_size()
    for worker in timed.compute.speeds:
        if worker >= timed.workers:
            raise ValueError(
                f"compute.speeds: got worker {worker} for {mesh}; expected worker indices from 0 to {timed.workers - 1}"
            )
    if timed.compute.groups:
        _check_worker_groups(timed)
    if timed.compute.profile is not None and timed.mesh.stages > 1:
        raise ValueError(
            f"compute.profile: got {timed.compute.profile!r} with mesh.stages {timed.mesh.stages}, but a profile times "
            "one worker's pass through the whole model; expected compute.profile: null, and compute.mfu for the speed"
        )
    if (reason := timed.overlap.problem(timed.mesh.shards, timeless)) is not None:
        raise ValueError(f"overlap.policy: {reason}")


def _check_worker_groups(timed: HasTimingConfig) -> None:
    compute = timed.compute
    size = timed.workers // timed.mesh.replicas
    if (count := sum(group.workers for group in compute.groups)) != timed.workers:
        raise ValueError(
            f"compute.groups: got {count} workers for {timed.mesh.describe_size()}; expected {timed.workers}"
        )
    if compute.device != (fastest := find_fastest_group(compute.groups).device):
        raise ValueError(
            f"compute.device: got {compute.device!r}, but compute.groups gives each worker's device; expected the "
            f"fastest of them, {fastest!r}"
        )
    shares = [group.batch_share for group in compute.list_worker_groups()]
    if any(share != shares[worker - worker % size] for worker, share in enumerate(shares)):
        raise ValueError(
            f"compute.groups: got different values of batch_share within a replica of {size} workers; expected one "
            "value for each replica"
        )
    if compute.profile is not None:
        raise ValueError(
            f"compute.profile: got {compute.profile!r} with compute.groups, but a profile times one device; expected "
            "compute.profile: null, and an mfu for each site or group"
        )
