"""Builders that turn a scenario into its loaded model and data, training job, per-worker program and engine."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

import torch

from simdist._src.base.errors import InputError, trap_exit
from simdist._src.base.machine.allocator import lower_allocator_thresholds
from simdist._src.base.machine.cpu_load import warn_if_cpu_busy
from simdist._src.base.machine.limits import MemoryNeed
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.settings import is_built_in
from simdist._src.clock.timing.pacing import Pacer, guard_long_sleeps
from simdist._src.engines.checkpoint_state import META, SavedBlock
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.determinism import initialize_device, require_determinism
from simdist._src.engines.engine import DEFAULT_THREADS, Engine, LocalEngine, set_threads
from simdist._src.engines.event.block import ProgramSpec
from simdist._src.engines.event.engine import EventEngine, LocalEventEngine
from simdist._src.engines.lockstep import PacingCallback
from simdist._src.engines.ray.notices import post_notice
from simdist._src.engines.variable_length import support_variable_length
from simdist._src.engines.worker_partition import count_stackable_blocks, split_into_blocks
from simdist._src.runs.data_partition import assign_data
from simdist._src.runs.input_consistency import DriverInputs, build_for_actors
from simdist._src.runs.precision import build_precision, set_task_precision, unscale_shared_gradients
from simdist._src.runs.process_memory import count_parameter_bytes, estimate_least_memory
from simdist._src.runs.scenario import Scenario, check_fits, check_machine, torch_dtype
from simdist._src.runs.scenario.combinations import check_combinations
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.row_shares import assume_row_shares
from simdist._src.runs.scenario.scenario import select_timed_rule
from simdist._src.runs.scenario.setting_warnings import describe_measured_times, review_settings
from simdist._src.runs.scenario.size_limits import check_process_memory, check_size, estimate_memory
from simdist._src.runs.scenario.stacking import find_custom_methods, list_per_worker_methods, skips_independently
from simdist._src.runs.scenario.streaming import MIN_STREAMED_BYTES, find_streaming_obstacle
from simdist._src.runs.scenario.variable_length import has_unequal_payloads
from simdist._src.runs.streaming_choice import Capacities, describe_choice, enable_streaming, explain_whole_model
from simdist._src.runs.timing_builders import build_compute, build_step_simulator, review_backend
from simdist._src.runs.user_state import build_workload
from simdist._src.training.parallelism import Compressions
from simdist._src.training.parallelism.local_step import SharpnessAware
from simdist._src.training.parallelism.pipeline.program import StagedProgram
from simdist._src.training.parallelism.pipeline.split import split_model
from simdist._src.training.parallelism.shard_dims import describe_padding, select_shard_dims
from simdist._src.training.parallelism.streaming import ShardedModelProgram
from simdist._src.training.parallelism.weight_averaging import NormRecomputingProgram
from simdist._src.training.schedules import Job
from simdist._src.worker.program.exchange_options import ExchangeOptionsProgram
from simdist._src.worker.program.transfer_labels import DEFAULT_OPTIONS

if TYPE_CHECKING:
    from simdist._src.clock.timing.compute.roofline import ComputeModel
    from simdist._src.engines.ray.engine import ActorSetup
    from simdist._src.models.workload import Task
    from simdist._src.runs.storage.checkpoints import Checkpoint
    from simdist._src.worker.program.program import Program


@trap_exit(InputError)
def build_task(
    scenario: Scenario,
    *,
    hosts_workers: bool | None = None,
    shares_process: bool = False,
    store_name: str | None = None,
) -> Task:
    """Validate the scenario and load its model and data.

    Runs use :func:`simdist._src.runs.preparation.prepare_run` instead, which makes the same checks and keeps the timing
    models that it builds along the way.

    Args:
        hosts_workers, shares_process, store_name: see :func:`load_task`.

    Raises:
        InputError: if the machine, data, mesh or optimizer is incompatible with the scenario.
    """
    check_size(scenario, hosts_workers=hosts_workers)
    task = load_task(scenario, hosts_workers=hosts_workers, shares_process=shares_process, store_name=store_name)
    check_fits(scenario, task.units)
    return task


def load_task(
    scenario: Scenario,
    *,
    hosts_workers: bool | None = None,
    shares_process: bool = False,
    store_name: str | None = None,
) -> Task:
    """Set the number of PyTorch threads and load the scenario's model and data, without validating them.

    Args:
        hosts_workers: whether workers will train in this process; by default, true unless the engine is ``ray``.
            Otherwise only shapes, costs and hashes are needed, so the model is loaded on the CPU if it runs there.
        shares_process: whether a Ray actor of the run has several workers, which cannot stream a module.
        store_name: in a Ray actor, the name under which the run's processes on a machine share an offloaded model.

    Raises:
        InputError: if the workers' device is needed and this machine lacks it.
    """
    set_threads(resolve_num_threads(scenario))
    if hosts_workers is None:
        hosts_workers = scenario.engine.name != "ray"
    offloads = scenario.engine.name == "ray" and not (shares_process or find_streaming_obstacle(scenario))
    if hosts_workers:
        return _load_on_device(scenario, select_device(scenario), offloads, store_name)
    return build_for_actors(scenario, functools.partial(_load_in_driver, scenario, offloads))


def _load_in_driver(scenario: Scenario, offloads: bool) -> Task:
    if scenario.engine.device == "cpu":
        return _load_on_device(scenario, select_device(scenario), offloads)
    try:
        return _load_on_device(scenario, torch.device("cpu"), offloads)
    except InputError as error:
        # A model with GPU-only kernels fails its trial passes on the CPU.
        try:
            device = select_device(scenario)
        except InputError:
            raise InputError(f"{error} (while loading the workload on the CPU: this machine has no GPU)") from error
    return _load_on_device(scenario, device, offloads)


def select_device(scenario: Scenario) -> torch.device:
    """Return the device for workers that train in this process. Raise InputError if this machine lacks it."""
    check_machine(scenario)
    return torch.device(scenario.engine.device)


def _load_on_device(scenario: Scenario, device: torch.device, offloads: bool, store_name: str | None = None) -> Task:
    with require_determinism(scenario.engine.deterministic):
        initialize_device(device)
        task = build_workload(scenario, device, offloads, store_name)
    assign_data(scenario, task)
    set_task_precision(scenario, task)
    return task


def configure_task(scenario: Scenario, task: Task, *, network_built: bool = False) -> Task:
    """Apply the scenario's precision to ``task`` (the loaded model and data), validate it and return it.

    Args:
        network_built: whether the caller has already built the network, which validates it.

    Raises:
        InputError: if the task's parameters or examples are incompatible with the scenario.
    """
    set_task_precision(scenario, task)
    check_fits(scenario, task.units, network_built=network_built)
    return task


@trap_exit(InputError)
def build_job(scenario: Scenario, task: Task, planned: bool = False, *, compute: ComputeModel | None = None) -> Job:
    """Return the :class:`Job`: the model, data, optimizer, mesh and training settings that every worker needs.

    Args:
        planned: whether the job is for ``simdist plan``, which does not train.
        compute: the scenario's compute-time model, if it has already been built.

    Raises:
        InputError: if a setting is incompatible with the model or schedule.
    """
    batch = getattr(scenario.workload, "batch", None)
    reshards = scenario.mesh.reshard_after_forward
    job = Job(
        task=task,
        rule=select_timed_rule(scenario),
        transforms=(SharpnessAware(radius),) if (radius := scenario.optimizer.ascent_radius) else (),
        mesh=scenario.mesh.shape.per_stage,
        steps=scenario.steps,
        seed=scenario.seed,
        lr_schedule=scenario.lr_schedule,
        reshard_after_forward=None if reshards is None else bool(reshards),
        secondary_shards=scenario.mesh.shape.secondary_shards,
        gradient_sync=scenario.mesh.gradient_sync,
        batched=scenario.mesh.matrix_batches == "owners",
        pads_stacks=scenario.mesh.exchange_options.sends_padding,
        uniform=scenario.lockstep,
        vectors_apart=scenario.wire.vectors is not None,
        evaluate_every=0 if planned else scenario.evaluation.every,  # a plan has no losses
        judges=scenario.evaluation.of,
        measure_every=scenario.diagnostics.every,
        compressions=Compressions(scenario.compression.replicas, scenario.compression.shards),
        attack=scenario.attack,
        accumulate=scenario.accumulate,
        sync_every=scenario.effective_accumulate_sync != "last",
        defers_replica_sync=scenario.effective_accumulate_sync == "shards",
        sharding=scenario.mesh.sharding,
        clip_grad_norm=scenario.clip_grad_norm,
        clips_replicas=scenario.clip_grad_scope == "replica",
        activation_checkpointing=scenario.activation_checkpointing,
        ema=scenario.evaluation.ema,
        precision=build_precision(scenario, task),
        computes_in=scenario.computes_in,
        reduces_in=torch_dtype(scenario.reduces_in),
        weight_decay_groups=scenario.weight_decay_groups,
        swa=scenario.evaluation.swa,
        compiles=bool(scenario.engine.compile),
        micro_batch=batch if isinstance(batch, int) else task.samples_per_step,
    )
    check_combinations(scenario, job)
    job = replace(job, batch_workers=scenario.schedule.count_batch_workers(job))
    if (stages := scenario.mesh.stages) > 1:
        in_flight = functools.partial(scenario.schedule.count_in_flight, stages=stages, micro_batches=job.accumulate)
        job = replace(job, stages=split_model(task, stages, scenario.mesh.split_at, in_flight))
    job = scenario.schedule.adapt_job(job)
    if job.task is task:  # a schedule that adapts the model assumes that parameters are sharded by rows
        rules = (scenario.schedule.averages(axis, job).rule for axis in ("shards", "replicas"))
        job = replace(job, shard_rules=tuple(rules))
    if scenario.mesh.shard_dim == "auto" or scenario.mesh.experts > 1:
        job = replace(job, shard_dims=select_shard_dims(job, only_experts=scenario.mesh.shard_dim is None))
    privacy_notes: list[str] = []
    if scenario.privacy is not None:
        from simdist._src.runs.privacy import add_privacy, review_privacy

        job = add_privacy(scenario, job, planned)
        privacy_notes += review_privacy(scenario, job, planned)
    job = unscale_shared_gradients(job)
    notes = [*review_settings(scenario, job, planned), *review_backend(scenario)]
    if planned:
        job, assumptions = assume_row_shares(scenario, job)
        notes += assumptions
    notes += privacy_notes
    notes += describe_padding(job)
    notes += describe_measured_times(scenario, task, compute or build_compute(scenario))
    return replace(job, notes=tuple(notes))


def build_wiring(scenario: Scenario) -> WireCodecs:
    """Return the codec for each kind of communicated tensor (gradients, parameters, ...), from ``scenario.wire``."""
    return WireCodecs.from_names(scenario.codecs, scenario.seed, torch_dtype(scenario.computes_in))


def resolve_num_threads(scenario: Scenario) -> int:
    """Return the number of PyTorch threads per process.

    The default is one, so that results do not depend on the core count. The ``stacked`` engine, which batches all
    workers in one process, uses PyTorch's default.
    """
    if scenario.engine.threads is not None:
        return scenario.engine.threads
    return DEFAULT_THREADS if scenario.engine.name == "stacked" else 1


def should_stack(scenario: Scenario, scales_loss: bool, checkpoint: Checkpoint | None = None) -> bool:
    """Return whether lockstep workers run on stacked tensors, which custom methods must declare that they accept."""
    if not (scenario.engine.stacked and scenario.lockstep) or has_unequal_payloads(scenario):
        return False
    if skips_independently(scenario, scales_loss):
        return False
    if checkpoint is not None and find_custom_methods(scenario):
        # Keep the checkpoint's mode, because a class may have changed its `supports_stacking` since.
        return SavedBlock.from_bytes(checkpoint.blocks[0][1], META).form == "cohort"
    return not list_per_worker_methods(scenario)


def list_saved_cohorts(scenario: Scenario, checkpoint: Checkpoint | None) -> list[range] | None:
    """Return each process's workers in ``checkpoint``, or None if the scenario sets the actors or changes the mesh.

    Stacked states resume only in the same groups, whereas the default number of actors depends on the cluster.
    """
    if checkpoint is None or not _has_default_actors(scenario):
        return None
    mesh = checkpoint.scenario["mesh"]
    is_same_mesh = (mesh["replicas"], mesh["shards"]) == (scenario.mesh.replicas, scenario.mesh.shards)
    return [workers for workers, _ in checkpoint.blocks] if is_same_mesh else None


def build_engine(
    scenario: Scenario,
    job: Job,
    ray_address: str | None = None,
    squeeze: bool = False,
    checkpoint: Checkpoint | None = None,
) -> Engine:
    """Return the engine, not yet started, for a scenario whose workers all issue the same operations (lockstep).

    Args:
        ray_address: address of a running Ray cluster, for the ``ray`` engine.
        squeeze: whether Ray actors may share CPUs if the cluster has become too small.
        checkpoint: the checkpoint to resume from, which can determine whether and in which groups workers are stacked.
    """
    engine = scenario.engine
    stacked = should_stack(scenario, job.precision.loss_scale is not None, checkpoint)
    if engine.name == "ray":
        inputs = DriverInputs.from_task(scenario, job.task)
        plan = functools.partial(plan_actor_memory, scenario, job)
        return build_ray_engine(scenario, inputs, job.pads_stacks, stacked, plan, ray_address, squeeze, checkpoint)
    mesh = scenario.mesh.shape
    wiring = build_wiring(scenario)
    hold = _build_pacer(scenario) if is_paced(scenario) else None
    job = _stream_if_requested(scenario, job, scenario.workers, print_notice)
    if need := estimate_least_memory(scenario, job, scenario.workers):
        check_process_memory(scenario, count_parameter_bytes(scenario, job) // scenario.torch_dtype.itemsize, need)
    program = build_program(scenario, job)
    if stacked:
        if engine.threads is None:
            warn_if_cpu_busy(DEFAULT_THREADS)
        local = LocalEngine.stacked(program, mesh, wiring, scenario.seed, hold, engine.chunk)
    else:
        local = LocalEngine.inline(program, mesh, wiring, scenario.seed, hold)
    local.deterministic = engine.deterministic
    return local


def build_ray_engine(
    scenario: Scenario,
    inputs: DriverInputs,
    pads_stacks: bool,
    stacked: bool,
    plan_memory: Callable[[list[range], Capacities], tuple[ActorSetup, str | None]],
    ray_address: str | None,
    squeeze: bool,
    checkpoint: Checkpoint | None,
) -> Engine:
    """Like :func:`build_engine`, for Ray actors, which build the job from ``inputs``. This process need not have it.

    Args:
        stacked: :func:`should_stack` of the job.
        plan_memory: :func:`plan_actor_memory` of the job.
    """
    from simdist._src.engines.ray.engine import RayEngine, StackingMode

    engine = scenario.engine
    cohorts = list_saved_cohorts(scenario, checkpoint) if stacked else None
    blocks = cohorts or assign_actor_blocks(scenario, ray_address)

    def select_setup(capacities: Capacities) -> ActorSetup:
        setup, reason = plan_memory(blocks, capacities)
        if reason and engine.streaming:
            print_notice(describe_choice(reason))
        return setup

    return RayEngine(
        functools.partial(_program_in_actor, inputs, max(map(len, blocks)), pads_stacks),
        scenario.mesh.shape,
        functools.partial(_wiring_in_actor, replace(inputs, tensors=None)),
        scenario.seed,
        blocks,
        make_hold=functools.partial(_hold_in_actor, replace(inputs, tensors=None)) if is_paced(scenario) else None,
        device=engine.device,
        threads=resolve_num_threads(scenario),
        stacking=StackingMode(stacked, engine.chunk),
        address=ray_address,
        squeeze=squeeze or _has_default_actors(scenario),
        ports=engine.ports,
        transport=engine.transport,
        select_setup=select_setup,
    )


def plan_actor_memory(
    scenario: Scenario, job: Job, blocks: list[range], capacities: Capacities
) -> tuple[ActorSetup, str | None]:
    """Return the setup of actors with the given workers and memory, and the reason if they do not stream."""
    from simdist._src.engines.ray.engine import ActorSetup

    if reason := explain_whole_model(scenario, job, max(map(len, blocks)), capacities):
        return ActorSetup(_list_needs(scenario, job, blocks)), reason
    needs = _list_needs(scenario, enable_streaming(scenario, job), blocks)
    reuses_buffers = scenario.engine.device == "cpu" and count_parameter_bytes(scenario, job) >= MIN_STREAMED_BYTES
    return ActorSetup(needs, streams=True, reuses_buffers=reuses_buffers), None


def _list_needs(scenario: Scenario, job: Job, blocks: list[range]) -> list[MemoryNeed]:
    sizes = set(map(len, blocks))
    needs = {size: estimate_least_memory(scenario, job, size) or estimate_memory(scenario, size) for size in sizes}
    return [needs[len(block)] for block in blocks]


def _stream_if_requested(scenario: Scenario, job: Job, workers: int, report: Callable[[str], None]) -> Job:
    """Return ``job``, set to stream if ``engine.streaming`` is true and it can. ``report`` then gets the outcome."""
    if not scenario.engine.streaming:
        return job
    reason = explain_whole_model(scenario, job, workers)
    report(describe_choice(reason))
    return job if reason else enable_streaming(scenario, job)


def build_event_engine(
    scenario: Scenario, job: Job, ray_address: str | None = None, squeeze: bool = False
) -> EventEngine:
    """Return the engine, not yet started, for a scenario whose workers issue different operations (event-driven)."""
    engine = scenario.engine
    if engine.name == "ray":
        inputs = DriverInputs.from_task(scenario, job.task)
        return build_ray_event_engine(scenario, inputs, job.pads_stacks, ray_address, squeeze)
    _report_whole_model(scenario)
    if engine.name == "stacked" and engine.threads is None:
        warn_if_cpu_busy(DEFAULT_THREADS)
    local = LocalEventEngine(build_script(scenario, job), scenario.mesh.shape, build_wiring(scenario), scenario.seed)
    local.deterministic = engine.deterministic
    return local


def build_ray_event_engine(
    scenario: Scenario, inputs: DriverInputs, pads_stacks: bool, ray_address: str | None, squeeze: bool
) -> EventEngine:
    """Like :func:`build_event_engine`, for Ray actors, which build the job from ``inputs``."""
    from simdist._src.engines.ray.event_engine import RayEventEngine

    _report_whole_model(scenario)
    blocks = assign_actor_blocks(scenario, ray_address)
    return RayEventEngine(
        functools.partial(_script_in_actor, inputs, pads_stacks),
        scenario.mesh.shape,
        functools.partial(_wiring_in_actor, replace(inputs, tensors=None)),
        scenario.seed,
        blocks,
        device=scenario.engine.device,
        threads=resolve_num_threads(scenario),
        address=ray_address,
        squeeze=squeeze or _has_default_actors(scenario),
        needs=[estimate_memory(scenario, len(block)) for block in blocks],
    )


def _report_whole_model(scenario: Scenario) -> None:
    if scenario.engine.streaming:
        print_notice(describe_choice(find_streaming_obstacle(scenario)))


def _has_default_actors(scenario: Scenario) -> bool:
    return not (scenario.engine.actors or scenario.engine.workers_per_actor)


def assign_actor_blocks(scenario: Scenario, ray_address: str | None = None) -> list[range]:
    """Return the range of workers assigned to each Ray actor."""
    from simdist._src.engines.ray.placement import count_default_actors

    engine = scenario.engine
    # Counting a cluster's resources requires a connection, which an explicit number of actors makes unnecessary.
    address = ray_address if _has_default_actors(scenario) else None
    default = count_default_actors(engine.device, address, resolve_num_threads(scenario))
    if engine.stacked and scenario.lockstep:
        default = count_stackable_blocks(scenario.workers, scenario.mesh.shards, default)
    return split_into_blocks(scenario.workers, engine.actors, engine.workers_per_actor, default)


def build_program(scenario: Scenario, job: Job) -> Program:
    """Return the training loop that each worker runs, as defined by the scenario's schedule (such as DiLoCo)."""
    if job.stages or job.task.tensor_split:
        program: Program = StagedProgram(job, scenario.schedule.build_program)
    else:
        program = scenario.schedule.build_program(job)
    needs_norms = job.swa is not None and job.task.buffers() and not program.recomputes_norms
    program = NormRecomputingProgram(program, job) if needs_norms else program
    program = ShardedModelProgram(program, job.layout()) if job.evaluates_shards else program
    return apply_wire_settings(program, scenario)


def apply_wire_settings(program: Program, scenario: Scenario) -> Program:
    """Return ``program``, wrapped if the scenario changes which collectives carry its messages."""
    if (options := scenario.mesh.exchange_options) != DEFAULT_OPTIONS:
        program = ExchangeOptionsProgram(program, options)
    return support_variable_length(program, build_wiring(scenario))


def build_script(scenario: Scenario, job: Job) -> ProgramSpec:
    """Bundle the workers' training loop with the step count and whether its results are independent of timing."""
    program = build_program(scenario, job)
    engine = scenario.engine
    timeless = scenario.schedule.timeless
    return ProgramSpec(program, scenario.steps, timeless, select_device(scenario), engine.stacked, engine.chunk)


def is_paced(scenario: Scenario) -> bool:
    """Return whether the run is slowed down so that wall time tracks simulated time."""
    return scenario.network.mode == "paced"


def _build_pacer(scenario: Scenario) -> PacingCallback:
    return Pacer(build_step_simulator(scenario), time.monotonic, guard_long_sleeps(time.sleep))


def _job_in_actor(
    inputs: DriverInputs, workers: int = 1, pads_stacks: bool = False, streams: bool = False
) -> tuple[Scenario, Job]:
    with inputs.explain_errors():
        # The driver has chosen for all actors, whose machines may differ.
        scenario = override(inputs.load_scenario(), {"engine.streaming": streams})
        require_determinism(scenario.engine.deterministic)  # for the life of the actor
        inputs.install_tensors(scenario)
        build = functools.partial(build_task, scenario, hosts_workers=True, shares_process=workers > 1)
        # The driver pads stacks if the checkpoint that it resumes has padded ones.
        job = replace(build_job(scenario, build(store_name=inputs.store_name)), pads_stacks=pads_stacks)
        inputs.check(scenario, job.task, lambda: build_job(scenario, build()).task)
    return scenario, _stream_if_requested(scenario, job, workers, post_notice)


def _program_in_actor(inputs: DriverInputs, workers: int, pads_stacks: bool, streams: bool = False) -> Program:
    scenario, job = _job_in_actor(inputs, workers, pads_stacks, streams)
    if job.streams:
        lower_allocator_thresholds()  # in case that the actor has no jemalloc
    program = build_program(scenario, job)
    # Workers that rejoin start again, and users' classes may read the initial parameters at any time.
    is_known = is_built_in(scenario.schedule) and is_built_in(scenario.workload)
    job.task.keeps_initial = not (is_known and scenario.lockstep_by_default)
    return program


def _script_in_actor(inputs: DriverInputs, pads_stacks: bool) -> ProgramSpec:
    return build_script(*_job_in_actor(inputs, pads_stacks=pads_stacks))


def _wiring_in_actor(inputs: DriverInputs) -> WireCodecs:
    return build_wiring(inputs.load_scenario())


def _hold_in_actor(inputs: DriverInputs) -> PacingCallback:
    return _build_pacer(inputs.load_scenario())
