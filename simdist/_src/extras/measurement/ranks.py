"""What every rank of ``simdist measure`` runs. Rank 0 adds each measurement to the result file."""

from __future__ import annotations

import gc
import math
import os
import platform
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore, PrefixStore, Store
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.rendezvous import rendezvous

from simdist._src.base.errors import InputError, RunError, join_first
from simdist._src.base.machine.limits import count_cores
from simdist._src.base.machine.numerics_fingerprint import VERSIONS, describe_mismatches, get_versions
from simdist._src.base.machine.terminal import print_notice
from simdist._src.clock.communication.algorithms.pipelining import Floats
from simdist._src.extras.measurement.compute_clock import ComputeClock, read_wall_clock
from simdist._src.extras.measurement.host_time import CpuUse, share_cores
from simdist._src.extras.measurement.links import fit_network, time_collectives
from simdist._src.extras.measurement.methods import Window, prepare_scenario
from simdist._src.extras.measurement.result_file import edit_result
from simdist._src.extras.measurement.trainer import Trainer
from simdist._src.extras.real_jobs.automatic_buckets import sends_buckets
from simdist._src.extras.real_jobs.ordered_runs import wait_for_issuing
from simdist._src.runs.builders import load_task, select_device
from simdist._src.runs.code_hash import hash_user_code
from simdist._src.runs.input_consistency import capture_tensors
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.stored_models import attach_commits, get_commits
from simdist._src.runs.start_state import StartState, check_commits, check_start, describe_start, pin_commits

#: Returns the scenario of each method by label. Each process calls it, because scenarios may name a file's own classes.
MethodLoader = Callable[[], Mapping[str, Scenario]]

#: Under torchrun, the other ranks wait while rank 0 simulates.
_TIMEOUT = timedelta(hours=1)
_TORCHRUN_ADDRESS = "env://"
_IO_COUNTERS = Path("/proc/self/io")
#: gloo writes each message and each notification with one system call, and begins it with a header of this size
#: (``Op::preamble`` in gloo/transport/tcp/pair.h). A message that does not fit into its socket takes further calls.
_HEADER_BYTES = 48


class Placement(NamedTuple):
    """A process's place in the job, and the ``init_method`` at which the ranks meet.

    Attributes:
        ranks_per_host: None if the launcher does not say, in which case the ranks compare their hosts' names.
    """

    rank: int
    ranks: int
    ranks_per_host: int | None
    address: str = _TORCHRUN_ADDRESS


class _RankProfile(NamedTuple):
    """A rank's seconds in each phase of a step, its use of one core, and the wall seconds until each step's start."""

    phases: dict[str, float]
    use: CpuUse
    starts: list[float]


def run_rank(place: Placement, methods: Mapping[str, Scenario], windows: Mapping[str, Window], out: Path) -> None:
    """Time the links, and each method's computation and job. Only rank 0's ``windows`` and ``out`` are used."""
    device = select_device(next(iter(methods.values()))).type
    store, _, _ = next(rendezvous(place.address, place.rank, place.ranks, timeout=_TIMEOUT))
    ranks_per_host = place.ranks_per_host or count_ranks_per_host(_gather_early(store, place, "host", platform.node()))
    backend = "gloo"
    if device == "cuda":
        local_rank = int(os.environ.get("LOCAL_RANK", place.rank % ranks_per_host))
        torch.cuda.set_device(local_rank % torch.cuda.device_count())
        backend = _choose_gpu_backend(store, place)
    _connect(backend, store, place)
    if len(sizes := set(_gather(ranks_per_host))) > 1:
        raise InputError(f"--nproc-per-node: got {sorted(sizes)}; expected the same number on all hosts")
    windows = _gather(windows)[0]
    commits = _gather({label: get_commits(pin_commits(methods[label])) for label in windows if not place.rank})[0]
    methods = {label: attach_commits(methods[label], commits[label]) for label in windows}
    if place.address == _TORCHRUN_ADDRESS:  # the other kind of ranks are forks of one process
        for label, window in windows.items():
            # Choosing the buckets would build the model first, so that its weights might come from a cache.
            unplanned = override(methods[label], {"overlap.policy": "none"})
            _check_same_start(prepare_scenario(unplanned, window.steps), place.rank)
    timed = time_collectives(device, ranks_per_host) if place.ranks > 1 else None
    if place.rank == 0:
        with edit_result(out) as result:
            name = torch.cuda.get_device_name() if device == "cuda" else device
            hosts = place.ranks // ranks_per_host
            result["job"] = {"ranks": place.ranks, "hosts": hosts, "backend": backend, "device": name}
            if timed:
                tables, warm_cost = timed
                result["links"] = fit_network(tables, backend).to_dict() | {"cpu": warm_cost._asdict()}
                settings = result["links"].pop("settings")
                result["network"] = {key.removeprefix("network."): value for key, value in settings.items()}
                # The section later gets defaults too, which were not fitted.
                result["links"]["keys"] = [key for key in result["network"] if key.endswith(("bandwidth", "latency"))]
    meshes: dict[int, DeviceMesh] = {}
    for label, window in windows.items():
        if place.rank == 0:
            print_notice(f"Measuring {label}")
        scenario = prepare_scenario(methods[label], window.steps)
        if scenario.mesh.shards not in meshes:
            meshes[scenario.mesh.shards] = _build_mesh(scenario)
        mesh = meshes[scenario.mesh.shards]
        found = _measure_profile(scenario, mesh, window) | _measure_job(scenario, mesh, window)
        if place.rank == 0:
            with edit_result(out) as result:
                result["methods"][label] |= found
    dist.barrier()  # a rank that exits early would cut off the others' last messages
    dist.destroy_process_group()


def _check_same_start(scenario: Scenario, rank: int) -> None:
    """Raise InputError on every rank if one has other versions, code, data or initial weights than rank 0."""
    place = f"rank {rank} on {platform.node()}"
    if mismatch := describe_mismatches(_gather((place, get_versions())), VERSIONS):
        raise InputError(f"got ranks whose versions differ: {mismatch}; expected the same versions on all hosts")
    tensors = _gather(None if rank else capture_tensors(scenario))[0]

    def build() -> tuple[StartState, dict[str, str]]:
        if tensors is not None and rank:
            tensors.install(scenario.workload.list_user_functions())
        task = load_task(scenario)
        hashes = {"the data": task.data_hash, **hash_user_code(scenario.to_dict())}
        return describe_start(scenario, task, place), hashes

    with _fail_together(scenario, place):
        own, hashes = build()
    # The other ranks have got the tensors that rank 0 has cached.
    expected, expected_hashes = _gather((replace(own, may_be_cached=False), hashes))[0]
    with _fail_together(scenario, place):
        if changed := ", ".join(name for name, digest in hashes.items() if expected_hashes.get(name, digest) != digest):
            raise InputError(f"{changed}: got different contents than on {expected.place}; expected the same")
        if warning := check_start(expected, own, lambda: build()[0]):
            print_notice(warning)


@contextmanager
def _fail_together(scenario: Scenario, place: str) -> Iterator[None]:
    """Raise the first rank's InputError from the block on all ranks, which would otherwise wait for that one."""
    problem = ""
    try:
        try:
            yield
        except InputError:
            check_commits(get_commits(scenario), place)
            raise
    except InputError as error:
        problem = f"{place}: {error}"
    if problem := next(filter(None, _gather(problem)), ""):
        raise InputError(problem)


def _gather_early(store: Store, place: Placement, topic: str, value: str) -> list[str]:
    """Return each rank's ``value``. The backend depends on them, so there is no process group yet."""
    store.set(f"simdist/{topic}/{place.rank}", value)
    return [store.get(f"simdist/{topic}/{rank}").decode() for rank in range(place.ranks)]


def _choose_gpu_backend(store: Store, place: Placement) -> str:
    """Return NCCL if no ranks share a GPU, which it rejects. A scheduler may hide the other ranks' GPUs."""
    own = torch.cuda.get_device_properties(torch.cuda.current_device()).uuid
    gpus = _gather_early(store, place, "gpu", f"{platform.node()} {own}")
    return "nccl" if len({*gpus}) == place.ranks else "gloo"


def count_ranks_per_host(hosts: Sequence[str]) -> int:
    """Return the number of ranks on a host, given each rank's host.

    Raises:
        InputError: unless every host has equally many consecutive ranks, as a simulated network does.
    """
    sizes = [len([*ranks]) for _, ranks in groupby(hosts)]
    if len(sizes) != len({*hosts}) or len({*sizes}) > 1:
        raise InputError(
            f"RANK: got the hosts {join_first([*hosts], 8)} in the order of their ranks; expected equally many "
            "consecutive ranks on each, as from `srun --ntasks-per-node N --distribution block`"
        )
    return sizes[0]


def _connect(backend: str, store: Store, place: Placement) -> None:
    try:
        own = PrefixStore("default_pg", store)
        # Without a device, NCCL takes the GPU of LOCAL_RANK or RANK, and not the current one.
        gpu = torch.device("cuda", torch.cuda.current_device()) if backend == "nccl" else None
        dist.init_process_group(
            backend, timeout=_TIMEOUT, world_size=place.ranks, rank=place.rank, store=own, device_id=gpu
        )
    except RuntimeError as error:
        variable = f"{backend.upper()}_SOCKET_IFNAME"
        raise RunError(
            f"the ranks cannot connect ({str(error).strip().partition(chr(10))[0]}); set {variable} on each host to "
            "the network interface that reaches the others"
        ) from error


def profile_alone(scenario: Scenario, window: Window) -> dict[str, Any]:
    """Return the compute profile of rank 0, which owns the most matrices, without starting the other ranks."""
    from torch.testing._internal.distributed import fake_pg  # noqa: F401 # registers the backend

    dist.init_process_group("fake", store=HashStore(), rank=0, world_size=scenario.workers)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # they would describe values that mean nothing here
            return {"profile": _time_computation(scenario, _build_mesh(scenario), window, is_alone=True).phases}
    finally:
        dist.destroy_process_group()


def _build_mesh(scenario: Scenario) -> DeviceMesh:
    shape = (scenario.mesh.replicas, scenario.mesh.shards)
    axes = ("replicas", "shards")
    return init_device_mesh(select_device(scenario).type, shape, mesh_dim_names=axes)


def _measure_profile(scenario: Scenario, mesh: DeviceMesh, window: Window) -> dict[str, Any]:
    """Return the seconds that a step computes in each phase, what it needs of the cores, and the ranks' skew."""
    phases, use, starts = _time_computation(scenario, mesh, window, is_alone=False)
    profiles = _gather(phases)
    # Without local steps, ranks enter a collective as they leave the previous one.
    has_skew = scenario.schedule.differs and scenario.mesh.replicas > 1 and dist.get_backend() == "gloo"
    skew = {"skew_seconds": window.find_skew(_gather(starts))} if has_skew else {}
    if mesh.device_type != "cpu":
        return {"profile": _combine_phases(scenario, profiles, max), "ranks_per_core": 1.0, **skew}
    affinity = frozenset(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else None
    pools = _gather(((platform.node(), affinity), count_cores()))

    def combine_ranks(seconds: list[float]) -> float:
        """Return how long the ranks need if they start together, and each keeps all its threads busy."""
        return max(*seconds, share_cores(seconds, pools) * torch.get_num_threads())

    calls, collective_seconds, cpu_seconds = np.array(_gather(use)).T
    use = CpuUse(float(calls.mean()), float(collective_seconds.mean()), share_cores(cpu_seconds.tolist(), pools))
    return {
        "profile": _combine_phases(scenario, profiles, combine_ranks),
        "ranks_per_core": combine_ranks([1.0] * len(pools)),
        "cpu": use._asdict(),
        **skew,
    }


def _combine_phases(
    scenario: Scenario, profiles: Sequence[Mapping[str, float]], combine: Callable[[list[float]], float]
) -> dict[str, float]:
    """Return the seconds of each phase for all ranks together, which ``combine`` computes from those of each."""
    phases = {phase: combine([profile[phase] for profile in profiles]) for phase in profiles[0]}
    # No rank waits for another between overlapped phases.
    return (
        _scale(phases, combine([sum(profile.values()) for profile in profiles])) if sends_buckets(scenario) else phases
    )


def _scale(phases: Mapping[str, float], total: float) -> dict[str, float]:
    return {phase: seconds * total / sum(phases.values()) for phase, seconds in phases.items()}


def _time_computation(scenario: Scenario, mesh: DeviceMesh, window: Window, *, is_alone: bool) -> _RankProfile:
    # The clock sees only this thread, in which a fragment without a delay does all its work.
    serial = {"overlap.policy": "none"} | ({"schedule.delay": 0} if hasattr(scenario.schedule, "delay") else {})
    phases, use, starts = _time_steps(override(scenario, serial), mesh, window, is_alone)
    if sends_buckets(scenario):
        # The policy's hooks begin the update within the backward pass, and have a cost of their own.
        overlapped, use, starts = _time_steps(scenario, mesh, window, is_alone)
        total = sum(overlapped.values())
        phases["optimizer"] += max(0.0, total - sum(phases.values()))
        phases = _scale(phases, total)  # the first job can be the slower one, for example through page faults
        if scenario.mesh.shards == 1:  # no call blocks, so the copies delay the step only if no core is free
            use = use._replace(collective_seconds=0.0)
    return _RankProfile(phases, use, starts)


def _time_steps(scenario: Scenario, mesh: DeviceMesh, window: Window, is_alone: bool) -> _RankProfile:
    gc.collect()  # frees the previous model
    trainer = Trainer(scenario, mesh)
    clock = ComputeClock(mesh.device_type, is_alone)
    steps = []
    uses = []
    starts = []
    if not is_alone:
        dist.barrier()  # hosts share no clock
    origin = time.perf_counter()
    for step in range(1, window.steps + 1):
        micros = trainer.load_batches(step)
        starts.append(time.perf_counter() - origin)
        start = time.process_time()
        with clock.time_step() as seconds:
            trainer.step(micros, clock.end_phase)
        uses.append(CpuUse(len(clock.collectives), sum(clock.collectives), time.process_time() - start))
        steps.append(seconds)
    phases = {phase: window.summarize([seconds[phase] for seconds in steps]) for phase in steps[0]}
    return _RankProfile(phases, CpuUse(*map(window.summarize, zip(*uses, strict=True))), starts)


def _measure_job(scenario: Scenario, mesh: DeviceMesh, window: Window) -> dict[str, Any]:
    """Train as a script would, and return each step's wall seconds, loss and sent bytes, as means over the ranks."""
    gc.collect()
    trainer = Trainer(scenario, mesh)
    batches = [trainer.load_batches(step) for step in range(1, window.steps + 1)]
    counts_bytes = dist.get_backend() == "gloo" and _IO_COUNTERS.exists()
    dist.barrier()
    count_bytes = _count_written_bytes if counts_bytes else partial(np.full, 2, math.nan)
    rows = []
    written = count_bytes()
    for micros in batches:
        start = read_wall_clock(mesh.device_type)
        loss = trainer.step(micros)
        seconds = read_wall_clock(mesh.device_type) - start
        # A fragment of Streaming DiLoCo is also sent between the steps.
        before = written
        written = count_bytes()
        rows.append((seconds, float(loss), *(written - before)))
    wait_for_issuing("fragment")
    durations, losses, payloads, headers = np.mean(_gather(rows), axis=0).T.tolist()
    counts = {"sent_bytes": payloads, "header_bytes": headers} if sum(payloads) > 0 else {"sent_bytes": None}
    return {"measured": {"seconds": durations, "losses": losses, **counts}, "notes": trainer.notes}


def _count_written_bytes() -> Floats:
    """Return the bytes of payload and of headers that this process has written to gloo's sockets, by Linux's counts."""
    counters = dict(line.split(": ") for line in _IO_COUNTERS.read_text("ascii").splitlines())
    headers = _HEADER_BYTES * int(counters["syscw"])
    return np.array([int(counters["wchar"]) - headers, headers])


def _gather[T](value: T) -> list[T]:
    values = [value] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values
