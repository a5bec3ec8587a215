"""Builders for the models that simulate compute and communication time. This module does not import PyTorch."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from simdist._src.clock.communication.algorithms import Collectives, collectives_named
from simdist._src.clock.communication.algorithms.nccl import adapt_to_gpu, describe_other_device
from simdist._src.clock.network.network import Network
from simdist._src.clock.network.relaxed_network import PrebuiltTopology
from simdist._src.clock.network.topology import Topology
from simdist._src.clock.timing.compute.codec_profiles import load_codec_times
from simdist._src.clock.timing.compute.profiles import read_profile
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.clock.timing.compute.stragglers import Stragglers, sample_steps
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.link_traffic import LinkTraffic
from simdist._src.clock.timing.overlap import Overlap
from simdist._src.clock.timing.repeating_simulator import RepeatingSimulator
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.runs.scenario.method_profiles import ProfiledConditions, apply_profile, find_work
from simdist._src.runs.scenario.timing_config import Conditions, HasTimingConfig


def build_collectives(timed: HasTimingConfig) -> Collectives:
    """Return the collective algorithm, or the model of a library such as NCCL, that ``network.collectives`` names."""
    chosen: str | Collectives = timed.network.collectives  # a prebuilt topology may hold the algorithm itself
    chosen = chosen if isinstance(chosen, Collectives) else collectives_named(chosen)
    return adapt_to_gpu(chosen, timed.compute.nccl_gpu)


def review_backend(timed: HasTimingConfig) -> list[str]:
    """Return a note if GPUs are timed with another device's collectives, as after a measurement on that device."""
    compute = timed.compute
    if not compute.sheet.kernels or compute.groups or timed.mesh.shape.workers == 1:
        return []
    reason = describe_other_device(build_collectives(timed), compute.device, compute.nccl_gpu)
    return [f"network.collectives: {timed.network.collectives} {reason}"] if reason else []


def build_step_simulator(
    timed: HasTimingConfig,
    compute: ComputeModel | None = None,
    shared: SharedResults | None = None,
    shortcuts: bool = False,
) -> StepSimulator:
    """Return the step-time model for the given network, compute and overlap settings.

    Args:
        compute: the result of :func:`build_compute`, if it has already been built.
        shared: results from settings with the same :func:`describe_routing`.
        shortcuts: whether equal micro-batches are simulated only once, which changes the rounding of times.

    Raises:
        InputError: if the network has no host for some worker, or is disconnected.
    """
    mesh = timed.mesh.shape
    kind = RepeatingSimulator if shortcuts else StepSimulator
    return kind(
        timed.network.network(mesh.workers),
        mesh.sizes,
        build_collectives(timed),
        compute or build_compute(timed),
        timed.overlap,
        shared=shared,
    )


def replace_conditions(
    timed: HasTimingConfig, network: Network | Topology, stragglers: Stragglers | None, overlap: Overlap | None = None
) -> Conditions:
    """Return timing settings with another network, other stragglers and optionally ``overlap``, without validation."""
    if isinstance(network, Network):
        network = PrebuiltTopology.model_construct(built=network, collectives=timed.network.collectives)
    compute = timed.compute.model_copy(update={"stragglers": stragglers})
    return ProfiledConditions.model_construct(
        mesh=timed.mesh, network=network, compute=compute, overlap=overlap or timed.overlap, work=find_work(timed)
    )


def describe_routing(timed: HasTimingConfig) -> object:
    """Return a value that is equal for settings that can use the same :class:`SharedResults`.

    Such settings differ at most in their compute times and in the rates of their links. The graph is compared because a
    topology may derive its links or latencies from ``network.bandwidth``.
    """
    topology = timed.network
    count = topology.hosts_needed(timed.workers)
    graph = topology.graph(count)
    edges = [(source, target, {**data, "bandwidth": None}) for source, target, data in graph.edges(data=True)]
    layout = list(graph), edges, topology.hosts(count), topology.clusters(count), topology.servers(count)
    unit_rate = topology.model_copy(update={"bandwidth": 1.0})
    return timed.mesh.shape, timed.overlap, timed.compute.nccl_gpu, unit_rate, layout


def build_link_traffic(
    timed: HasTimingConfig, network: Network, key: str = "bandwidth", shared: SharedResults | None = None
) -> LinkTraffic:
    """Return a byte counter for the links whose rate is set by ``network.<key>`` (default ``network.bandwidth``)."""
    mesh = timed.mesh.shape
    return LinkTraffic(timed.network, network, mesh.sizes, key, shared)


def build_compute(timed: HasTimingConfig, is_mean: bool = False) -> ComputeModel:
    """Return the model of the workers' compute time.

    Args:
        is_mean: whether every step has the stragglers' mean slowdown, for a few steps that stand for a long run.

    Raises:
        InputError: if a profile or straggler trace is unreadable or does not match the workers.
    """
    compute = timed.compute
    models = {
        group: replace(_build_device_model(compute.resolve_group(group), timed), batch_share=group.batch_share)
        for group in compute.groups
    }
    by_worker = tuple(map(models.__getitem__, compute.list_worker_groups()))
    model = replace(_build_device_model(compute, timed), by_worker=by_worker)
    if not is_mean or compute.stragglers is None:
        return model
    factor = compute.stragglers.average_factors(timed.workers)
    return replace(model, slowness=tuple(factor * slowness for slowness in model.slowness), stragglers=None)


def _build_device_model(compute: ComputeSettings, timed: HasTimingConfig) -> ComputeModel:
    workers = timed.workers
    operators = compute.operator_model
    if operators is not None and timed.mesh.tensor > 1:
        operators = operators.split_tensors()
    profile = None if compute.profile is None else read_profile(compute.profile)
    model = ComputeModel(
        flops_per_second=compute.flops_per_second,
        slowness=tuple(1.0 / compute.speeds.get(worker, 1.0) for worker in range(workers)),
        memory_bytes_per_second=compute.memory_bytes_per_second,
        profile=None if profile is None else profile.seconds,
        stragglers=None if compute.stragglers is None else compute.stragglers.slowness(workers),
        sample_stragglers=None if compute.stragglers is None else partial(sample_steps, compute.stragglers, workers),
        source="compute.profile" if profile is None else profile.path,
        rates=compute.rates,
        launch_seconds=compute.launch_seconds,
        codecs=load_codec_times(compute.codec),
        contention=compute.lost_share,
        links=compute.sheet.links,
        multiprocessors=compute.sheet.chip.multiprocessors,
        operators=operators,
        eager=compute.sheet.eager,
        pass_scale=compute.scale or 1.0,
        host_bytes_per_second=compute.sheet.host_link,
    )
    return apply_profile(model, profile, timed) if profile and profile.methods else model


def build_timeline(timed: HasTimingConfig, shared: SharedResults | None = None) -> EventClock:
    """Return the simulated clock for an event-driven run, in which each worker advances on its own."""
    mesh = timed.mesh.shape
    return EventClock(
        timed.network.network(mesh.workers),
        mesh.sizes,
        build_collectives(timed),
        build_compute(timed),
        overlap=timed.overlap,
        graphs=None if shared is None else shared.graphs,
    )
