"""A group of Ray actors that each host a range of workers, with startup, remote calls and failure handling."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import torch

from simdist._src.base.errors import InputError, ProgramError, RunError, SimdistError, WorkersLost, join_first
from simdist._src.base.machine.limits import Capacity, MemoryNeed, machine_memory
from simdist._src.base.machine.numerics_fingerprint import NodeInfo, get_versions
from simdist._src.base.machine.out_of_memory import format_failed_allocation, is_out_of_memory
from simdist._src.base.machine.signals import is_interrupted
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.settings.units import format_size
from simdist._src.base.user_frames import describe_error, is_from_user_code
from simdist._src.engines.engine import peak_rss_bytes
from simdist._src.engines.ipc.rendezvous import (
    PeerEndpoint,
    PeerUnreachableError,
    interface_address,
    open_listener,
    reject_shared_addresses,
)
from simdist._src.engines.ray.cluster import connect, disconnect, first_line, has_user_connection, normalize_address
from simdist._src.engines.ray.embedded import preload_workers_with
from simdist._src.engines.ray.failures import (
    describe_loss,
    find_root_cause,
    get_init_failure,
    is_disconnect,
    is_lost_error,
    make_runtime_env_error,
    probe_dead_node,
)
from simdist._src.engines.ray.isolation import requires_auth_token
from simdist._src.engines.ray.jemalloc import find_preload_variables
from simdist._src.engines.ray.node_checks import describe_node, describe_version_mismatch
from simdist._src.engines.ray.notices import take_notices
from simdist._src.engines.ray.placement import ActorPlacement, count_colocated_blocks, warn_if_crowded
from simdist._src.engines.ray.waiting import POLL_SECONDS, START_SECONDS, Wait, wait_for_start

#: Seconds to wait for Ray to report an actor's death after its peers have lost their connections to it.
DEATH_REPORT_SECONDS = 5
#: After a signal, the cluster gets this long to release the actors.
RELEASE_SECONDS = 3


class WorkerFailure:
    """A user-facing error from a worker, returned to the driver as a value so that Ray does not wrap it."""

    def __init__(self, error: Exception) -> None:
        """Describe ``error`` here, where it has a traceback, or re-raise it if the driver must find its cause."""
        if not isinstance(error, SimdistError) and (is_out_of_memory(error) or not is_from_user_code(error)):
            raise error
        self.message, self.is_unexpected = describe_error(error), not isinstance(error, SimdistError)
        self.kind = type(error.with_message(self.message)) if isinstance(error, SimdistError) else ProgramError

    def reraise(self, actor: int) -> None:
        """Raise the error on the driver. An exception in user code names its actor, whose node may be the cause."""
        if self.is_unexpected:
            raise self.kind(f"a worker of Ray actor {actor} raised {self.message}")
        raise self.kind(self.message)


def return_failures(method: Callable[..., Any]) -> Callable[..., Any]:
    """Make an actor's method return user-facing errors as :class:`WorkerFailure`, which the driver raises again."""

    @functools.wraps(method)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except Exception as error:  # User code can raise anything; WorkerFailure re-raises the rest.
            return WorkerFailure(error)

    return wrapped


class Actor:
    """Base class for actors, with methods that report on the actor's process and let other actors connect to it."""

    def described(self) -> NodeInfo:
        """Return this process's node name, package versions, and the processor and torch build that affect rounding."""
        return describe_node()

    def peak_rss_bytes(self) -> int:
        """Return this process's peak resident memory in bytes."""
        return peak_rss_bytes()

    def peak_gpu_bytes(self) -> int:
        """Return the peak size of the tensors on this actor's GPU in bytes."""
        return torch.cuda.max_memory_allocated()

    def list_capacities(self) -> list[Capacity]:
        """Return the memory of this node and, if this actor has one, of its GPU."""
        import ray

        node = str(ray.get_runtime_context().get_node_id())
        name = f"the node {ray.util.get_node_ip_address()}"
        capacities = [Capacity(node, name, machine_memory())]
        if (gpus := ray.get_gpu_ids()) and torch.cuda.is_available():
            size = torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory
            capacities.append(Capacity(f"{node}/{gpus[0]}", f"GPU {gpus[0]} of {name}", size))
        return capacities

    def store_result(self, method: str) -> Any:
        """Call a method, and return a reference to the dictionary that it returns, which the driver need not load."""
        import ray

        result = getattr(self, method)()
        return ray.put(result) if isinstance(result, dict) else result

    def take_notices(self) -> list[str]:
        """Return the messages for the user that have arisen in this process."""
        return take_notices()

    def find_jemalloc(self) -> dict[str, str]:
        """Return the environment variables with which an actor on this node would use jemalloc, if it can."""
        return find_preload_variables()

    def is_authenticated(self) -> bool:
        """Return whether this node's Ray requires a token."""
        return requires_auth_token()

    def node(self) -> tuple[str, str]:
        """Return this node's Ray ID and IP address, which the driver uses to decide how actors connect."""
        import ray

        return str(ray.get_runtime_context().get_node_id()), str(ray.util.get_node_ip_address())

    @return_failures
    def open_endpoint(self, ports: str | None, loopback: bool) -> PeerEndpoint:
        """Start listening for connections from other actors, and return the endpoint.

        Args:
            ports: range of ports to choose from.
            loopback: whether all actors are on this node.
        """
        import ray

        host = "127.0.0.1" if loopback else interface_address() or ray.util.get_node_ip_address()
        self.listening, endpoint = open_listener(host, ports)
        return endpoint


class ActorGroup:
    """A group of Ray actors that each host a contiguous range (block) of simulated workers.

    Args:
        blocks: the workers of each actor.
        device: ``cpu`` or ``cuda``; CUDA actors share the GPUs evenly.
        address: address of a running Ray cluster; None selects the embedded Ray (see
            :mod:`simdist._src.engines.ray.embedded`).
        threads: number of threads per actor.
        helps: advice for out-of-memory messages (see
            :func:`simdist._src.base.machine.out_of_memory.format_memory_advice`).
        squeeze: share the available CPUs instead of raising if there are too few (see
            :class:`simdist._src.engines.ray.placement.ActorPlacement`).
        shards: number of workers per replica; they communicate most, so they are placed on one node if possible.
        placement, role: for actors that host no workers, where they run, and what they hold instead.
    """

    def __init__(
        self,
        blocks: Sequence[range],
        device: str,
        address: str | None,
        threads: int = 1,
        helps: str = "",
        squeeze: bool = False,
        shards: int = 1,
        *,
        placement: ActorPlacement | None = None,
        role: str | None = None,
    ) -> None:
        self.blocks = blocks
        self._address = normalize_address(address)
        self._explains_silence = self._address is not None or has_user_connection()
        self._threads = threads
        self._memory_advice = helps
        together = count_colocated_blocks(blocks, shards)
        is_embedded = self._address is None
        self._places = placement or ActorPlacement(len(blocks), threads, device, is_embedded, squeeze, together)
        self._role = role
        self._actors: list[Any] = []
        self._started_ray = False
        self._fork_server = contextlib.ExitStack()

    def start(self, actor_class: type[Actor], *args: Any) -> None:
        """Connect to Ray and create each actor as ``actor_class(block_index, *args)``.

        Raises:
            InputError: if the cluster is unreachable or too small, its nodes have different package versions than this
                process, or the actors cannot be created.
            WorkersLost: if an actor or its node is lost during startup.
        """
        self._started_ray |= connect(self._address, len(self.blocks))
        if self._address is None and not has_user_connection():
            warn_if_crowded(len(self.blocks), self._threads)
        self._options = self._places.reserve()
        self._create_actors(self._options, actor_class, *args)

    def restart_with_jemalloc(self, actor_class: type[Actor], *args: Any) -> None:
        """Replace the actors, which must have no state yet, by ones that use jemalloc on the nodes that have it.

        An allocator is chosen when a process starts, but only a process on a node can find that node's library.
        """
        import ray

        found: list[dict[str, str]] = self.call("find_jemalloc")
        if not any(found):
            return
        if self._address is None and not has_user_connection():
            found = [self._fork_server.enter_context(preload_workers_with(found[0]))] * len(found)
        for actor in self._actors:
            ray.kill(actor)
        places = [
            actor_options | {"runtime_env": {"env_vars": env}}
            for actor_options, env in zip(self._options, found, strict=True)
        ]
        self._create_actors(places, actor_class, *args)

    def _create_actors(self, places: list[dict[str, Any]], actor_class: type[Actor], *args: Any) -> None:
        import ray

        remote: Any = ray.remote(actor_class)
        self._actors = [
            remote.options(**options, max_restarts=0).remote(index, *args) for index, options in enumerate(places)
        ]
        ready_refs = [actor.__ray_ready__.remote() for actor in self._actors]
        hosts = join_first([*dict.fromkeys(node.host for node in self._places.nodes)], 4)
        wait = Wait(lambda: f"Ray to start {len(ready_refs)} actors on {hosts}; giving up after {START_SECONDS} s")
        if waiting := wait_for_start(ready_refs, wait):
            raise InputError(
                f"engine.actors: got {len(ready_refs)} actors, of which {len(waiting)} had not started after "
                f"{START_SECONDS} s; expected a less busy Ray cluster, fewer actors, or less to upload (.rayignore)"
                f"{wait.quote_reports()}"
            )
        try:
            self.wait_for(ready_refs)
        except ray.exceptions.RuntimeEnvSetupError as error:
            raise make_runtime_env_error(error) from error
        if problem := describe_version_mismatch(get_versions(), self.describe_nodes()):
            raise InputError(problem)

    def print_notices(self) -> None:
        """Print the actors' messages for the user, without repeats."""
        for text in dict.fromkeys(text for notices in self.call("take_notices") for text in notices):
            print_notice(text)

    def describe_nodes(self) -> list[NodeInfo]:
        """Return each actor's node name, package versions, processor and torch build."""
        return self.call("described")

    def describe(self) -> str:
        """Return the number of actors and the resources that they use."""
        count = len(self.blocks)
        return f"{count} Ray actor{'s' * (count > 1)} (engine.actors) on {self._places.describe()}"

    def check_memory(self, needs: Sequence[MemoryNeed]) -> None:
        """Raise InputError if a node or GPU cannot hold its actors, given the need of each."""
        if any(map(any, needs)):
            check_capacities(needs, self.call("list_capacities"))

    def select_transport(self, requested: str | None) -> str:
        """Return how the actors exchange tensors (see ``engine.transport``).

        Raises:
            InputError: if NCCL is requested for actors that share a GPU.
        """
        if requested == "nccl" and self._places.shares_gpus:
            raise InputError(
                f"engine.transport: got 'nccl' for {len(self.blocks)} actors that share their GPUs; expected a GPU for "
                "each: lower engine.actors, or use 'gloo'"
            )
        if requested is None or requested == "sockets":
            return "sockets"
        is_one_machine = len({address for _, address in self.call("node")}) == 1
        if any(self.call("is_authenticated")) and not is_one_machine:
            print_notice(f"warning: engine.transport: {requested} does not authenticate its peers, unlike this cluster")
        return requested

    def open_listeners(self, ports: str | None) -> list[PeerEndpoint]:
        """Make each actor listen for the others on a port in ``ports``, and return the endpoints; none for one actor.

        Raises:
            InputError: if an actor cannot listen, or two nodes have the same address.
        """
        if len(self.blocks) == 1:
            return []
        nodes = self.call("node")
        endpoints: list[PeerEndpoint] = self.call("open_endpoint", ports, len(set(nodes)) == 1)
        reject_shared_addresses(endpoints, [address for _, address in nodes])
        return endpoints

    def submit(self, method: str, *args: Any) -> list[Any]:
        """Call a method on every actor without waiting, and return the object references of the results."""
        return [getattr(actor, method).remote(*args) for actor in self._actors]

    def submit_one(self, index: int, method: str, *args: Any) -> Any:
        """Call a method on one actor without waiting, and return the object reference of the result."""
        return getattr(self._actors[index], method).remote(*args)

    def call(self, method: str, *args: Any) -> list[Any]:
        """Call a method on every actor and return the results."""
        return self.wait_for(self.submit(method, *args))

    def call_one(self, index: int, method: str, *args: Any) -> Any:
        """Call a method on one actor and return the result."""
        return self.wait_for([self.submit_one(index, method, *args)], [index])[0]

    def wait_for(self, references: Sequence[Any], actors: Sequence[int] | None = None) -> list[Any]:
        """Wait for results and return them, raising on the first error because the other actors may then block.

        Args:
            actors: the actor index of each reference (default: all actors, in order).

        Raises:
            WorkersLost: if an actor is lost; the message names the actor, its workers and the known cause.
            RunError: if a worker ran out of memory, or an actor could not be created.
            SimdistError: any user-facing error that a worker raised.
        """
        import ray

        owner = dict(zip(references, range(len(self.blocks)) if actors is None else actors, strict=True))
        pending = list(references)
        values = {}

        def describe() -> str:
            self._explains_silence = False  # every later step may take as long
            return (
                f"a reply from Ray actor {owner[pending[0]]}; unless its work takes this long, check that all nodes "
                "can reach Ray's worker ports on this machine and on each other"
            )

        wait = Wait(describe) if self._explains_silence else None
        while pending:
            done, pending = ray.wait(pending, num_returns=1, timeout=POLL_SECONDS)
            if not done:
                self._check_nodes()
                if wait is not None:
                    wait.announce_if_long()
                continue
            actor = owner[done[0]]
            try:
                value = values[done[0]] = ray.get(done[0])
            except ray.exceptions.RayTaskError as error:
                raise self._convert_error(actor, error.cause) from error
            except ray.exceptions.RayError as error:
                if (reason := get_init_failure(error)) is not None:
                    raise RunError(
                        f"{self._describe_actor(actor)}, could not be created on its node: {reason}"
                    ) from error
                if not is_lost_error(error):
                    raise
                raise self._lost_error({actor: error, **self._find_dead_actors(0)}) from error
            if isinstance(value, WorkerFailure):
                value.reraise(actor)
        return [values[reference] for reference in references]

    def _check_nodes(self) -> None:
        """Raise WorkersLost if a signal has also ended a node."""
        # Ray would wait for a dead head for a minute, and then end this process.
        if is_interrupted() and (gone := next(filter(None, map(probe_dead_node, set(self._places.nodes))), None)):
            raise WorkersLost(f"the Ray node {gone} no longer responds")

    def _convert_error(self, actor: int, cause: BaseException) -> SimdistError:
        """Convert an exception raised inside an actor to a user-facing error."""
        if is_disconnect(cause):
            # The peers of a dead actor fail first, with a closed connection, so look for the root cause.
            ended = self._find_dead_actors(DEATH_REPORT_SECONDS)
            if not ended and isinstance(cause, PeerUnreachableError):
                return InputError(str(cause))
            return self._lost_error(ended or {actor: cause})
        if is_out_of_memory(cause):
            return RunError(
                f"{self._describe_actor(actor)}, ran out of memory{format_failed_allocation(cause)}; "
                f"{self._memory_advice}"
            )
        return ProgramError(f"a worker of Ray actor {actor} raised {type(cause).__name__}: {first_line(cause)}")

    def _lost_error(self, errors: dict[int, Any]) -> WorkersLost:
        first = find_root_cause(errors)
        others = sorted(errors.keys() - {first})
        more = f" (also lost: actors {', '.join(map(str, others))})" if others else ""
        node = self._places.nodes[first] if self._places.nodes else None
        loss = describe_loss(errors[first], self._memory_advice, node)
        return WorkersLost(f"{self._describe_actor(first)}, {loss}{more}")

    def _describe_actor(self, actor: int) -> str:
        if self._role is not None:
            return f"A Ray actor, which held {self._role}"
        block = self.blocks[actor]
        return f"Ray actor {actor}, which held workers {block[0]} to {block[-1]}"

    def _find_dead_actors(self, seconds: float) -> dict[int, Any]:
        """Return Ray's error for each dead actor, waiting up to ``seconds`` for the first one.

        Live actors may be blocked on a dead peer forever, so this does not wait for all of them to reply.
        """
        import ray

        probes = {actor.__ray_ready__.remote(): index for index, actor in enumerate(self._actors)}
        errors: dict[int, Any] = {}
        pending = list(probes)
        deadline = time.monotonic() + seconds
        while pending:
            done, pending = ray.wait(
                pending, num_returns=1, timeout=max(0.1 if errors else 0.0, deadline - time.monotonic())
            )
            if not done:
                break
            try:
                ray.get(done[0])
            except ray.exceptions.RayError as error:
                errors[probes[done[0]]] = error
                deadline = 0.0
        return errors

    def close(self) -> None:
        """Kill the actors, release their placement group, and disconnect from Ray if this group connected."""
        if self._actors and is_interrupted():
            # The signal may have ended the head too. Ray would wait for it for a minute, and then end this process.
            releasing = threading.Thread(target=self._release, daemon=True)
            releasing.start()
            releasing.join(RELEASE_SECONDS)
            if releasing.is_alive():
                return
        else:
            self._release()
        if self._started_ray:
            disconnect()
            self._started_ray = False

    def _release(self) -> None:
        if self._actors:  # without actors, the import of Ray may have been interrupted, and it cannot be retried
            import ray

            for actor in self._actors:
                with contextlib.suppress(Exception):  # the actor or Ray itself may already be gone
                    ray.kill(actor)
        self._actors = []
        with contextlib.suppress(Exception):  # Ray may already be gone
            self._places.release()
        self._fork_server.close()


def check_capacities(needs: Sequence[MemoryNeed], capacities: Sequence[Sequence[Capacity]]) -> None:
    """Raise InputError if the actors that share a memory need more than it has. Both arguments are per actor."""
    shares: dict[Capacity, list[int]] = defaultdict(list)
    for need, actor_capacities in zip(needs, capacities, strict=True):
        for capacity, size in zip(actor_capacities, need, strict=False):
            shares[capacity].append(size)
    for capacity, sizes in shares.items():
        if sum(sizes) > capacity.size:
            fewer = "fewer actors on it (engine.actors, or more CPUs for each with engine.threads), "
            raise InputError(
                f"engine.actors: got {len(sizes)} on {capacity.name}: they need at least {format_size(sum(sizes))} of "
                f"memory, but it has {format_size(capacity.size)}; expected {fewer if len(sizes) > 1 else ''}a smaller "
                "model or batch, more nodes, or `simdist plan`, which needs only shapes"
            )
