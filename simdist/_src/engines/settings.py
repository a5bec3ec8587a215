"""Settings that select the execution engine and its resources."""

from __future__ import annotations

from typing import Literal

from pydantic import model_validator

from simdist._src.base.machine.limits import THREAD_LIMIT
from simdist._src.base.settings import NonNegativeInt, PositiveInt, Settings
from simdist._src.engines.ipc.rendezvous import parse_port_range


class EngineSettings(Settings):
    """Settings for executing the worker programs. They change at most the rounding of results.

    Attributes:
        name: The engine: ``inline`` (one coroutine per worker, in this process), ``stacked`` (all workers vectorized
            along leading tensor dimensions, in this process) or ``ray`` (Ray actors that each host a block of workers).
            ``auto`` is ``stacked`` on a GPU or for many small workers, if the run allows it, and otherwise ``inline``.
        actors: Number of Ray actors. Defaults to one per GPU, or per ``threads`` CPUs, of the cluster or of this
            machine, or fewer if stacked blocks would not fit the mesh. It never exceeds the number of workers.
        workers_per_actor: Workers per Ray actor, as an alternative to ``actors``. The last actor may have fewer.
        block: The engine that each Ray actor uses for its block of workers: ``inline`` or ``stacked``. ``auto``
            is ``stacked`` on a GPU, if the run allows it and the model need not be streamed.
        device: The device on which the workers' tensors are stored and computed. The driver of a Ray run needs no GPU.
        deterministic: Whether torch may use only deterministic kernels, which a GPU needs for bitwise reproducible
            results. An operator that has none raises an error. It also disables cuDNN's benchmarking and TF32.
        compile: Whether the training passes use ``torch.compile``. Null does so on a GPU, unless the run is short or
            ``deterministic``.
        threads: Torch threads per process. Defaults to one, which gives the same summation order on every machine. If
            ``name`` is given as ``stacked``, torch's default applies (``OMP_NUM_THREADS`` or all cores).
        retries: Number of times that a Ray run restarts from the same checkpoint after losing an actor or node. A new
            checkpoint resets the count. Null means 3.
        ports: TCP port range for connections between Ray actors, such as ``20000-20099``, for clusters with firewalls
            between nodes. Defaults to any free ports.
        transport: How Ray actors in lockstep exchange tensors: over simdist's own ``sockets``, or with ``gloo`` or
            ``nccl``, which needs a GPU for each actor. Defaults to ``sockets``, the only one that authenticates its
            peers and supports ``ports``.
        other_arithmetic: Whether to ``warn`` or ``refuse`` when a run mixes processor types or torch builds, across
            cluster nodes or on resume. Such a run is not bitwise reproducible on a single machine.
        chunk: Number of workers whose gradients a stacked engine computes at a time. Chosen automatically by default.
        lockstep: Whether all workers advance together. False gives each its own clock, which is slower but lets their
            operations differ, as with adaptive ranks under a local-update schedule. Chosen automatically by default.
        streaming: Whether sharded workers gather one FSDP unit at a time, if the run allows it. Null does so if whole
            models would take more than half of the Ray actors' memory. ``simdist check`` shows the choice.
        driver_builds: Whether the driver of a cluster builds the model that all nodes must match, instead of a node.
            Null does so only in a single run whose model comes from your own code, if the driver is able to.
    """

    name: Literal["auto", "inline", "stacked", "ray"] = "auto"
    actors: PositiveInt | None = None
    workers_per_actor: PositiveInt | None = None
    block: Literal["auto", "inline", "stacked"] = "auto"
    device: Literal["cpu", "cuda"] = "cpu"
    deterministic: bool = False
    compile: bool | None = None
    threads: PositiveInt | None = None
    retries: NonNegativeInt | None = None
    ports: str | None = None
    transport: Literal["sockets", "gloo", "nccl"] | None = None
    other_arithmetic: Literal["warn", "refuse"] = "warn"
    chunk: PositiveInt | None = None
    lockstep: bool | None = None
    streaming: bool | None = None
    driver_builds: bool | None = None

    @model_validator(mode="after")
    def _reject_inapplicable_keys(self) -> EngineSettings:
        THREAD_LIMIT.check(self.threads or 1, "threads")
        if self.ports is not None:
            parse_port_range(self.ports)
        if self.ports is not None and self.transport not in (None, "sockets"):
            raise ValueError(
                f"got ports {self.ports!r} with transport {self.transport!r}, which chooses its own ports; "
                "expected transport 'sockets', or no ports"
            )
        if self.transport == "nccl" and self.device != "cuda":
            raise ValueError(f"got transport 'nccl' with device {self.device!r}; expected device 'cuda', or 'gloo'")
        if self.chunk is not None and not self.stacked:
            raise ValueError(
                f"got chunk {self.chunk} with engine {self.name!r}, whose workers are not stacked; "
                f"expected it with name 'stacked', or with name 'ray' and block 'stacked'"
            )
        if self.name == "ray":
            return self
        for key in ("actors", "workers_per_actor", "retries", "ports", "transport"):
            if (value := getattr(self, key)) is not None:
                raise ValueError(f"got {key} {value} with engine {self.name!r}; expected it only with name 'ray'")
        if self.block == "stacked":
            raise ValueError(
                f"got block {self.block!r} with engine {self.name!r}; expected it only with name 'ray' "
                f"(for one stacked cohort in this process write name 'stacked')"
            )
        return self

    def check_actor_count(self, workers: int, mesh: str) -> None:
        """Raise ValueError if the actors do not fit ``workers`` workers, which ``mesh`` describes in the message."""
        if self.actors is not None and self.actors > workers:
            raise ValueError(f"engine.actors: got {self.actors} for {mesh}; expected at most one actor per worker")
        per_actor = self.workers_per_actor
        if per_actor is not None and per_actor > workers:
            raise ValueError(f"engine.workers_per_actor: got {per_actor} for {mesh}; expected at most {workers}")
        if per_actor is not None and self.actors is not None and self.actors != -(-workers // per_actor):
            raise ValueError(
                f"engine.actors: got {self.actors} with workers_per_actor {per_actor} for {mesh}; "
                f"expected {-(-workers // per_actor)} actors, or only one of the two keys"
            )

    @property
    def stacked(self) -> bool:
        """Whether workers are vectorized by stacking their tensors, in this process or inside Ray actors."""
        return self.name == "stacked" or self.block == "stacked"
