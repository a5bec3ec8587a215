"""All-or-nothing reservation of Ray resources for actors, spread over the nodes of a cluster."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import count_cores
from simdist._src.base.machine.terminal import print_notice
from simdist._src.engines.ray.autoscaler import GROW_SECONDS, IDLE_SECONDS, ClusterGrowth
from simdist._src.engines.ray.cluster import has_user_connection, is_client, keep_connected, normalize_address
from simdist._src.engines.ray.failures import RayletAddress, probe_dead_node
from simdist._src.engines.ray.internals import find_private

#: Seconds to wait for resources that other jobs hold, and seconds before the wait is announced.
PLACE_SECONDS = 180
PATIENCE_SECONDS = 5

#: Ray's smallest resource fraction.
_UNIT = 1e-4

#: Seconds that Ray may take to show released resources as free.
_RELEASE_SECONDS = 2
_shown_free_at = 0.0


class ActorPlacement:
    """A Ray placement group (strategy SPREAD) with one bundle per actor, or per set of colocated actors.

    Attributes:
        nodes: the node of each actor, available after :meth:`reserve`.

    Args:
        actors: number of actors.
        threads: number of cores that each actor uses.
        device: ``cpu`` or ``cuda``; CUDA actors share the GPUs evenly.
        embedded: whether Ray is private to this run, in which case actors may share cores.
        squeeze: share the available CPUs instead of raising if too few exist or are free; used to resume a run
            after a node is lost, and if the user has not chosen the number of actors.
        together: number of consecutive actors to colocate on one node if resources are free now; divides ``actors``.
    """

    def __init__(
        self, actors: int, threads: int, device: str, embedded: bool, squeeze: bool = False, together: int = 1
    ) -> None:
        self._together = together
        self._actors = actors
        self._threads = threads
        self._device = device
        self._embedded = embedded
        self._squeeze = squeeze
        self._growth = ClusterGrowth()
        self._awaits_gpus = False
        #: The number of actors that reserve a GPU for themselves although others share one.
        self._unshared = 0
        self._group: Any = None
        self._requested: Mapping[str, float] = {}
        self.nodes: list[RayletAddress] = []

    def reserve(self) -> list[dict[str, Any]]:
        """Reserve resources and return each actor's Ray options, ordered so that adjacent actors share a node.

        Raises:
            InputError: if the cluster is too small and cannot grow, or resources stay unavailable for PLACE_SECONDS
                (GROW_SECONDS while an autoscaler may add nodes).
        """
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        need = self._actor_resources()
        if self._together > 1 and not self._try_reserve_colocated(need):
            self.release()
            self._together = 1
        if need.get("num_gpus", 1) < 1:
            self._spread_over_gpus(need)
        started, announced = time.monotonic(), False
        while not self._try_reserve(need):
            growing = bool(self._growth.max_cpus())
            timeout = GROW_SECONDS if growing else PLACE_SECONDS
            if not announced:
                autoscaler_note = f"its autoscaler has {IDLE_SECONDS} s to start adding nodes; " if growing else ""
                print_notice(
                    f"waiting for resources on the Ray cluster for {self._describe_request()}: "
                    f"{describe_free_resources()}; {autoscaler_note}giving up after {timeout} s"
                )
                announced = True
            elif time.monotonic() > started + timeout:
                raise InputError(
                    f"engine.actors: got {self._describe_request()}, but the Ray cluster could not place them within "
                    f"{timeout} s: {describe_free_resources()}; expected fewer engine.actors, or the other jobs to "
                    "finish first"
                )
            # Nodes may have joined or left in the meantime, which Ray takes a few seconds to notice.
            need = self._actor_resources()
            if self._squeeze and not growing:
                need = self._fit_free_cpus(need)
        order = self._assign_bundles()
        strategy = partial(PlacementGroupSchedulingStrategy, self._group)
        return [{**need, "scheduling_strategy": strategy(placement_group_bundle_index=index)} for index in order]

    def _spread_over_gpus(self, need: Mapping[str, float]) -> None:
        """Reserve so that no GPU stays idle, unless other jobs or the nodes' CPUs leave room only for equal shares."""
        gpus = int(sum(node.get("GPU", 0) for node in _nodes()))
        self._unshared = count_unshared(self._actors, gpus) if gpus else 0
        if self._unshared and not self._try_reserve(need):
            self.release()
            self._unshared = 0

    def _fit_free_cpus(self, need: dict[str, float]) -> dict[str, float]:
        """Return ``need`` with a share of the CPUs that other jobs have left, or unchanged if they have left none."""
        cpus = [node.get("CPU", 0) for node in list_free_resources() if "num_gpus" not in need or node.get("GPU")]
        if sum(cpus) < 1:
            return need
        return need | {"num_cpus": min(need["num_cpus"], largest_cpu_share(cpus, self._actors))}

    def _try_reserve_colocated(self, need: Mapping[str, float]) -> bool:
        """Try to reserve colocated bundles, which requires large enough nodes and whole CPUs and GPUs per actor."""
        groups = sum(count_actor_slots(node, need) // self._together for node in _nodes())
        whole = all(float(count).is_integer() for count in need.values())
        return whole and groups * self._together >= self._actors and self._try_reserve(need)

    def _try_reserve(self, need: Mapping[str, float]) -> bool:
        """Request the placement group and return whether it is ready within PATIENCE_SECONDS; the request persists."""
        from ray.util.placement_group import placement_group

        if need != self._requested:
            self.release()
            bundle = {"CPU": need["num_cpus"], **({"GPU": need["num_gpus"]} if "num_gpus" in need else {})}
            bundles = [{kind: count * self._together for kind, count in bundle.items()}]
            bundles *= self._actors // self._together
            bundles[: self._unshared] = [bundle | {"GPU": 1}] * self._unshared
            self._group, self._requested = placement_group(bundles, strategy="SPREAD"), dict(need)
        ready: bool = self._group.wait(PATIENCE_SECONDS)
        return ready

    @property
    def shares_gpus(self) -> bool:
        """Whether the reservation gives several actors the same GPU."""
        return self._requested.get("num_gpus", 1) < 1

    def describe(self) -> str:
        """Return the machines and the share of their CPUs or GPUs that the reservation takes."""
        import ray

        kind = "GPU" if self._device == "cuda" else "CPU"
        gpus = self._unshared + (self._actors - self._unshared) * self._requested.get("num_gpus", 0)
        used = math.ceil(gpus) if kind == "GPU" else self._actors * self._threads
        is_local = self._embedded and not has_user_connection()
        total = count_cores() if is_local and kind == "CPU" else ray.cluster_resources().get(kind, 0)
        where = "this machine" if is_local else f"{len(set(self.nodes))} of {len(_nodes())} nodes"
        return f"{where}, with {min(used, total):g} of {total:g} {kind}s"

    def release(self) -> None:
        """Remove the placement group, which kills any actors still in it."""
        if self._group is None:
            return
        from ray.util.placement_group import remove_placement_group

        remove_placement_group(self._group)
        self._group, self._requested = None, {}
        note_release()

    def _actor_resources(self) -> dict[str, float]:
        import ray

        available = ray.cluster_resources()
        need: dict[str, float] = {"num_cpus": 1 if self._embedded else self._threads}
        if self._device == "cuda":
            need["num_gpus"] = gpu_share(self._actors, self._count_gpus(int(available.get("GPU", 0))))
        capacity = sum(count_actor_slots(node, need) for node in _nodes())
        if capacity >= self._actors or self._growth.max_cpus() >= need["num_cpus"] * self._actors:
            return need
        cpus = [node.get("CPU", 0) for node in _nodes() if "num_gpus" not in need or node.get("GPU")]
        if self._squeeze and sum(cpus) >= _UNIT * self._actors:
            need["num_cpus"] = largest_cpu_share(cpus, self._actors)
            return need
        gpu_note = " (only CPUs on GPU nodes count)" if "num_gpus" in need else ""
        autoscaler_note = ", and its autoscaler is not adding nodes" if self._growth.idle else ""
        raise InputError(
            f"engine.actors: got {self._describe_request()}, but the Ray cluster has {available.get('CPU', 0):g} CPUs "
            f"on {len(_nodes())} nodes{gpu_note}{autoscaler_note}; expected at most {capacity} actors: set "
            f"engine.actors={max(capacity, 1)}, or add nodes to the cluster"
        )

    def _count_gpus(self, present: int) -> int:
        """Return the number of GPUs to share: those present or, if there were none, those an autoscaler may add."""
        # Keep waiting after the first node has joined, or all actors would crowd onto it.
        self._awaits_gpus |= not present
        if gpus := max(present, int(min(self._actors, self._growth.max_gpus())) if self._awaits_gpus else 0):
            return gpus
        where = "this machine" if self._embedded else "the Ray cluster"
        autoscaler_note = ", and its autoscaler is not adding nodes" if self._growth.idle else ""
        raise InputError(
            f"engine.device: got 'cuda', but {where} has no GPU{autoscaler_note}; expected 'cpu', or --ray-address of "
            "a cluster with GPU nodes"
        )

    def _describe_request(self) -> str:
        each = "" if self._threads == 1 or self._embedded else f" of {self._threads} CPUs each (engine.threads)"
        return f"{self._actors} actors{each}"

    def _assign_bundles(self) -> list[int]:
        """Return each actor's bundle index, grouped by node so that adjacent actors communicate within a machine."""
        import ray
        from ray.util.placement_group import placement_group_table

        node_of: dict[int, str] = placement_group_table(self._group)["bundles_to_node_id"]
        bundles = sort_bundles_by_node([node_of[index] for index in range(len(node_of))])
        order = [index for index in bundles for _ in range(self._together)]
        # Look up the addresses now, because the head may be gone by the time they are needed.
        ports = {node["NodeID"]: _get_address(node) for node in ray.nodes()}
        self.nodes = [ports[node_of[index]] for index in order]
        return order


class UnreservedPlacement(ActorPlacement):
    """The place of one actor that reserves nothing: the node with the most memory among those that can train."""

    def __init__(self, device: str) -> None:
        super().__init__(1, 1, device, embedded=False)

    def reserve(self) -> list[dict[str, Any]]:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        while not (nodes := self._list_candidates()):
            super().reserve()  # has an autoscaler add a node, or explains why there is none
            self.release()
        nodes.sort(key=lambda node: -node["Resources"].get("memory", 0))
        # Ray takes seconds to notice a dead node.
        node = next((node for node in nodes if not probe_dead_node(_get_address(node))), nodes[0])
        self.nodes = [_get_address(node)]
        # With a soft affinity, Ray 2.61 may choose any node, including a head without CPUs.
        return [{"num_cpus": 0, "scheduling_strategy": NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)}]

    def _list_candidates(self) -> list[dict[str, Any]]:
        import ray

        kinds = ("CPU", "GPU") if self._device == "cuda" else ("CPU",)
        return [node for node in ray.nodes() if node["Alive"] and all(map(node["Resources"].get, kinds))]


def _get_address(node: Mapping[str, Any]) -> RayletAddress:
    return RayletAddress(node["NodeManagerAddress"], node["NodeManagerPort"])


def count_default_actors(device: str, address: str | None, threads: int = 1) -> int:
    """Return the default number of actors: one per GPU or per ``threads`` CPUs here, or per free one on a cluster."""
    local = max(1, torch.cuda.device_count() if device == "cuda" else count_cores() // threads)
    if normalize_address(address) is None and not has_user_connection():
        return local
    with keep_connected(address, 1):
        need = {"num_cpus": threads, **({"num_gpus": 1} if device == "cuda" else {})}
        if device != "cuda" and not any(count_actor_slots(node, need) for node in _nodes()):
            return local  # an autoscaler adds nodes only on request
        return max(1, sum(count_actor_slots(node, need) for node in list_free_resources()))


def note_release() -> None:
    """Record that this process has just released resources, which :func:`list_free_resources` then waits for."""
    global _shown_free_at
    _shown_free_at = time.monotonic() + _RELEASE_SECONDS


def list_free_resources() -> list[dict[str, float]]:
    """Return the resources of every live node that no job holds."""
    import ray

    while time.monotonic() < _shown_free_at and _count_held_cpus():
        time.sleep(0.1)
    by_node = find_private("ray._private.state:available_resources_per_node")
    return [ray.available_resources()] if by_node is None or is_client() else [*by_node().values()]


def _count_held_cpus() -> float:
    import ray

    return float(ray.cluster_resources().get("CPU", 0) - ray.available_resources().get("CPU", 0))


def count_colocated_blocks(blocks: Sequence[range], shards: int) -> int:
    """Return how many consecutive actors must share a node so that no replica spans nodes; 1 if that takes them all.

    ``blocks`` holds each actor's worker range, and each replica is ``shards`` consecutive workers.

    >>> [count_colocated_blocks([range(at, at + 2) for at in range(0, 12, 2)], shards) for shards in (2, 3, 4, 12)]
    [1, 3, 2, 1]
    """
    sizes = (size for size in range(1, len(blocks)) if len(blocks) % size == 0)
    return next((size for size in sizes if all(block.start % shards == 0 for block in blocks[::size])), 1)


def sort_bundles_by_node(nodes: Sequence[str]) -> list[int]:
    """Return bundle indices grouped by node, starting with the node that has the most bundles.

    The shards of a replica are on adjacent actors, so this order keeps most replicas on a single node.

    >>> sort_bundles_by_node(["a", "b", "b", "c", "b", "b", "a", "c"])
    [1, 2, 4, 5, 0, 6, 3, 7]
    """
    places = {node: [index for index, other in enumerate(nodes) if other == node] for node in nodes}
    return [index for node in sorted(places, key=lambda node: -len(places[node])) for index in places[node]]


def gpu_share(actors: int, gpus: int) -> float:
    """Return each actor's fraction of a GPU if the actors share the GPUs evenly and none spans two GPUs.

    >>> gpu_share(2, 4), gpu_share(3, 2), gpu_share(7, 1)
    (1.0, 0.5, 0.1428)
    """
    on_each = -(-actors // gpus)
    return round(1 / _UNIT) // on_each * _UNIT if on_each > 1 else 1.0


def count_unshared(processes: int, gpus: int) -> int:
    """Return how many processes must request a whole GPU, instead of their :func:`gpu_share`, for no GPU to be idle.

    Ray fills one GPU with shares before it uses the next. Shares of several sizes could leave gaps that fit none.

    >>> count_unshared(2, 4), count_unshared(5, 4), count_unshared(8, 4), count_unshared(9, 4)
    (2, 3, 0, 1)
    """
    on_each = -(-processes // gpus)
    return (gpus * on_each - processes) // (on_each - 1) if on_each > 1 else processes


def count_actor_slots(node: Mapping[str, float], need: Mapping[str, float]) -> int:
    """Return the number of actors that fit on an idle node, given each actor's CPU and GPU requirements.

    >>> count_actor_slots({"CPU": 8}, {"num_cpus": 2}), count_actor_slots({"CPU": 8}, {"num_cpus": 2, "num_gpus": 0.5})
    (4, 0)
    >>> count_actor_slots({"CPU": 8, "GPU": 1}, {"num_cpus": 2, "num_gpus": 0.5})
    2
    """
    capacity = int(node.get("CPU", 0) // need["num_cpus"])
    if "num_gpus" not in need:
        return capacity
    return min(capacity, int(node.get("GPU", 0)) * (round(1 / _UNIT) // round(need["num_gpus"] / _UNIT)))


def largest_cpu_share(cpus: Sequence[float], actors: int) -> float:
    """Return the largest CPU share per actor at which all actors fit on nodes with the given CPU counts.

    >>> largest_cpu_share([2, 0], 4), largest_cpu_share([2, 1], 2)
    (0.5, 1.0)
    """
    # Use integer multiples of Ray's unit, so that rounding cannot keep the last actor from fitting.
    units = [round(node / _UNIT) for node in cpus]
    shares = sorted({node // count for node in units for count in range(1, actors + 1)} - {0}, reverse=True)
    return next(share for share in shares if sum(node // share for node in units) >= actors) * _UNIT


def warn_if_crowded(actors: int, threads: int) -> None:
    """Warn on stderr if the local actors have more threads in total than this machine has cores."""
    available = count_cores()
    if actors * threads <= available:
        return
    with_threads = f" of {threads} threads" if threads > 1 else ""
    fits = max(1, available // threads)
    suggestion = (
        f"engine.actors={fits}" if fits * threads <= available else f"engine.actors=1 and engine.threads={available}"
    )
    print_notice(
        f"warning: engine.actors: got {actors} actors{with_threads} on {available} cores: they compete for "
        f"cores, and each is a process with its own copy of the data and model; expected {suggestion}, which gives "
        "the same results faster"
    )


def _nodes() -> list[dict[str, float]]:
    """Return the resources of every live node."""
    import ray

    return [node["Resources"] for node in ray.nodes() if node["Alive"]]


def describe_free_resources() -> str:
    """Return how many of the cluster's CPUs and GPUs are free, as a clause."""
    import ray

    free = ray.available_resources()
    parts = [
        f"{free.get(kind, 0):g} of {total:g} {kind}s are free"
        for kind, total in sorted(ray.cluster_resources().items())
        if kind in ("CPU", "GPU")
    ]
    return f"{' and '.join(parts) or 'no CPUs are available'} on {len(_nodes())} nodes"
