"""Places for actors on a Ray cluster: one for each block of workers, spread over the nodes, all of them or none."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from simdist.errors import InputError
from simdist.ray.autoscaler import GROW_SECONDS, IDLE_SECONDS, Growth
from simdist.ray.cluster import cores
from simdist.ray.failures import NodePort

#: Seconds to wait for places that others hold, and after how many to say so.
PLACE_SECONDS = 180
PATIENCE_SECONDS = 5

#: CPUs are reserved in Ray's own smallest unit
_UNIT = 1e-4


class Places:
    """A placement group (strategy SPREAD) with a bundle for each actor, or for those that belong together.

    Attributes:
        nodes: of each actor, once the places are reserved.

    Args:
        actors: how many places.
        threads: cores that each actor uses.
        device: ``cpu`` or ``cuda``; actors on GPUs share them evenly.
        embedded: whether Ray runs on this machine for this run alone: then actors may share cores.
        squeeze: share what CPUs there are rather than refuse: for a run that goes on after the loss of a node.
        together: so many neighbours get one node, where there is room for that at once; it divides ``actors``.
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
        self._growth = Growth()
        self._group: Any = None
        self._asked: Mapping[str, float] = {}
        self.nodes: list[NodePort] = []

    def reserve(self) -> list[dict[str, Any]]:
        """Reserve all places; return each actor's options, such that neighbours in the list share a node.

        Raises:
            InputError: when the cluster is too small and cannot grow, or there are no places for longer than
                PLACE_SECONDS (GROW_SECONDS while an autoscaler may bring nodes).
        """
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        need = self._need()
        if self._together > 1 and not self._found_together(need):
            self.release()
            self._together = 1
        begun, told = time.monotonic(), False
        while not self._found(need):
            growing = bool(self._growth.most())
            patience = GROW_SECONDS if growing else PLACE_SECONDS
            if not told:
                hope = f"its autoscaler has {IDLE_SECONDS} s to begin to bring nodes, and " if growing else ""
                print(
                    f"simdist: waiting for places on the Ray cluster for {self._wanted()}: {_there_is()}; "
                    f"{hope}after {patience} s this ends",
                    file=sys.stderr,
                )
                told = True
            elif time.monotonic() > begun + patience:
                raise InputError(
                    f"engine.actors: got {self._wanted()}, which the Ray cluster had no places for within "
                    f"{patience} s: {_there_is()}; expected fewer engine.actors, or the other jobs to end first"
                )
            # nodes may have come or gone meanwhile: Ray needs some seconds to notice
            need = self._need()
        order = self._by_node()
        return [
            {
                **need,
                "scheduling_strategy": PlacementGroupSchedulingStrategy(
                    self._group, placement_group_bundle_index=index
                ),
            }
            for index in order
        ]

    def _found_together(self, need: Mapping[str, float]) -> bool:
        """Ask for whole groups, unless no node could hold them. Ray adds up no parts of several CPUs or GPUs."""
        groups = sum(room(node, need) // self._together for node in _nodes())
        whole = all(float(count).is_integer() for count in need.values())
        return whole and groups * self._together >= self._actors and self._found(need)

    def _found(self, need: Mapping[str, float]) -> bool:
        """Ask for the places; whether they are there within PATIENCE_SECONDS. What has been asked for stays asked."""
        from ray.util.placement_group import placement_group

        if need != self._asked:
            self.release()
            bundle = {"CPU": need["num_cpus"], **({"GPU": need["num_gpus"]} if "num_gpus" in need else {})}
            bundles = [{kind: count * self._together for kind, count in bundle.items()}]
            bundles *= self._actors // self._together
            self._group, self._asked = placement_group(bundles, strategy="SPREAD"), dict(need)
        ready: bool = self._group.wait(PATIENCE_SECONDS)
        return ready

    def release(self) -> None:
        """Give the places back; whoever still has one is killed."""
        if self._group is None:
            return
        from ray.util.placement_group import remove_placement_group

        remove_placement_group(self._group)
        self._group, self._asked = None, {}

    def _need(self) -> dict[str, float]:
        import ray

        have = ray.cluster_resources()
        need: dict[str, float] = {"num_cpus": 1 if self._embedded else self._threads}
        if self._device == "cuda":
            gpus = have.get("GPU", 0)
            if not gpus:
                raise InputError("engine.device: got 'cuda', but the Ray cluster has no GPU; expected 'cpu'")
            need["num_gpus"] = gpu_share(self._actors, int(gpus))
        places = sum(room(node, need) for node in _nodes())
        if places >= self._actors or self._growth.most() >= need["num_cpus"] * self._actors:
            return need
        if self._squeeze and have.get("CPU", 0) >= _UNIT * self._actors:
            need["num_cpus"] = largest_share([node.get("CPU", 0) for node in _nodes()], self._actors)
            return need
        beside = ", of which those beside a GPU count" if "num_gpus" in need else ""
        more = ", and its autoscaler brings no more for them" if self._growth.idle else ""
        raise InputError(
            f"engine.actors: got {self._wanted()}, but the Ray cluster has {have.get('CPU', 0):g} CPUs on "
            f"{len(_nodes())} nodes{beside}{more}; expected at most {places} actors: write "
            f"engine.actors={max(places, 1)}, or add nodes to the cluster"
        )

    def _wanted(self) -> str:
        each = "" if self._threads == 1 or self._embedded else f" of {self._threads} CPUs each (engine.threads)"
        return f"{self._actors} actors{each}"

    def _by_node(self) -> list[int]:
        """Return each actor's bundle, node by node, so that neighbouring blocks talk within a machine."""
        import ray
        from ray.util.placement_group import placement_group_table

        node_of: dict[int, str] = placement_group_table(self._group)["bundles_to_node_id"]
        bundles = by_node([node_of[index] for index in range(len(node_of))])
        order = [index for index in bundles for _ in range(self._together)]
        # now, as the head may be lost when somebody asks for them
        ports = {node["NodeID"]: NodePort(node["NodeManagerAddress"], node["NodeManagerPort"]) for node in ray.nodes()}
        self.nodes = [ports[node_of[index]] for index in order]
        return order


def sharing_a_replica(blocks: Sequence[range], shards: int) -> int:
    """Return how many neighbouring blocks hold whole replicas between them; 1 where only all do, which are spread.

    >>> [sharing_a_replica([range(at, at + 2) for at in range(0, 12, 2)], shards) for shards in (2, 3, 4, 12)]
    [1, 3, 2, 1]
    """
    sizes = (size for size in range(1, len(blocks)) if len(blocks) % size == 0)
    return next((size for size in sizes if all(block.start % shards == 0 for block in blocks[::size])), 1)


def by_node(nodes: Sequence[str]) -> list[int]:
    """Return the indices of places node by node, those with most places first.

    Shards of one replica are neighbours among the blocks, so that most replicas have theirs on one node.

    >>> by_node(["a", "b", "b", "c", "b", "b", "a", "c"])
    [1, 2, 4, 5, 0, 6, 3, 7]
    """
    places = {node: [index for index, other in enumerate(nodes) if other == node] for node in nodes}
    return [index for node in sorted(places, key=lambda node: -len(places[node])) for index in places[node]]


def gpu_share(actors: int, gpus: int) -> float:
    """Return which part of a GPU each actor takes where all share them evenly; an actor never spans two.

    >>> gpu_share(2, 4), gpu_share(3, 2), gpu_share(7, 1)
    (1.0, 0.5, 0.1428)
    """
    on_each = -(-actors // gpus)
    return round(1 / _UNIT) // on_each * _UNIT if on_each > 1 else 1.0


def room(node: Mapping[str, float], need: Mapping[str, float]) -> int:
    """Return how many actors a node has room for, were it free: each takes so many CPUs, and its share of one GPU.

    >>> room({"CPU": 8}, {"num_cpus": 2}), room({"CPU": 8}, {"num_cpus": 2, "num_gpus": 0.5})
    (4, 0)
    >>> room({"CPU": 8, "GPU": 1}, {"num_cpus": 2, "num_gpus": 0.5})
    2
    """
    places = int(node.get("CPU", 0) // need["num_cpus"])
    if "num_gpus" not in need:
        return places
    return min(places, int(node.get("GPU", 0)) * (round(1 / _UNIT) // round(need["num_gpus"] / _UNIT)))


def largest_share(cpus: Sequence[float], actors: int) -> float:
    """Return how many CPUs each actor can have where nodes with that many CPUs have to take all of them.

    >>> largest_share([2, 0], 4), largest_share([2, 1], 2)
    (0.5, 1.0)
    """
    # whole numbers of Ray's unit: of fractions the last one might not fit
    units = [round(node / _UNIT) for node in cpus]
    shares = sorted({node // count for node in units for count in range(1, actors + 1)} - {0}, reverse=True)
    return next(share for share in shares if sum(node // share for node in units) >= actors) * _UNIT


def warn_if_crowded(actors: int, threads: int) -> None:
    """Say on stderr when actors on this machine have more threads than it has cores, and what to write."""
    have = cores()
    if actors * threads <= have:
        return
    with_threads = f" of {threads} threads" if threads > 1 else ""
    fits = max(1, have // threads)
    better = f"engine.actors={fits}" if fits * threads <= have else f"engine.actors=1 and engine.threads={have}"
    print(
        f"simdist: warning: engine.actors: got {actors} actors{with_threads} on {have} cores: they take turns, and "
        f"each is a process with its own copy of data and model; expected {better}, which gives the same values faster",
        file=sys.stderr,
    )


def _nodes() -> list[dict[str, float]]:
    """Return the resources of every node that is alive."""
    import ray

    return [node["Resources"] for node in ray.nodes() if node["Alive"]]


def _there_is() -> str:
    import ray

    free = ray.available_resources()
    parts = [
        f"{free.get(kind, 0):g} of {total:g} {kind}s are free"
        for kind, total in sorted(ray.cluster_resources().items())
        if kind in ("CPU", "GPU")
    ]
    return f"{' and '.join(parts) or 'no CPU is there'} on {len(_nodes())} nodes"
