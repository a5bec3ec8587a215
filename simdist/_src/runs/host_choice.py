"""The choice of the process that holds a run's model beside its workers (``engine.driver_builds``)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

from simdist._src.base.errors import InputError, trap_exit
from simdist._src.base.machine.limits import machine_memory
from simdist._src.base.machine.terminal import print_notice
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.engines.ray.cluster import is_in_task, normalize_address
from simdist._src.runs.engine_choice import choose_engine, set_engine
from simdist._src.runs.job_host import JobHost, LocalJobHost
from simdist._src.runs.preparation import prepare_run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_step_simulator
from simdist._src.runs.user_state import is_built_by_user

#: The largest share of the driver's memory that a model's parameters may take for it to be built there by default. Its
#: trial passes and the final parameters need several times as much.
MAX_DRIVER_SHARE = 1 / 8


@contextmanager
def open_job(scenario: Scenario, ray_address: str | None) -> Iterator[tuple[JobHost, StepSimulator]]:
    """Validate a scenario, and yield the host of its job and its step-time model. This writes no files.

    Raises:
        InputError: see :func:`simdist._src.runs.preparation.prepare_run`.
    """
    address = normalize_address(ray_address) if scenario.engine.name == "ray" else None
    if address is None or scenario.engine.driver_builds or is_in_task():
        yield _build_here(scenario)
        return
    from simdist._src.runs.remote_job_host import RemoteJobHost

    with trap_exit(InputError):
        simulator = build_step_simulator(scenario)
    with closing(RemoteJobHost(scenario, address)) as remote:
        remote.open()
        scenario = set_engine(scenario, remote.call(choose_engine))
        if (own := _build_for_comparison(scenario, remote)) is not None:
            remote.close()
        else:
            remote.adopt_engine(scenario)
        yield own or (remote, simulator)


def _build_here(scenario: Scenario) -> tuple[JobHost, StepSimulator]:
    job, simulator = prepare_run(scenario)
    host = LocalJobHost(scenario, job)
    host.adopt_engine(set_engine(scenario, choose_engine(scenario, job)))
    return host, simulator


def _build_for_comparison(scenario: Scenario, remote: JobHost) -> tuple[JobHost, StepSimulator] | None:
    """Build a model of the user's own code here if this machine can, and say which copy the nodes must match.

    Such code may read any file, so only a build shows whether the nodes train what this machine would.
    """
    if scenario.engine.driver_builds is not None or not is_built_by_user(scenario):
        return None
    obstacle = "the model is too large for this machine"
    if remote.outline.parameter_bytes <= MAX_DRIVER_SHARE * machine_memory():
        try:
            own = _build_here(scenario)
        except Exception as error:  # a workload class may raise anything
            obstacle = f"this machine cannot build the model: {error}"
        else:
            print_notice("engine.driver_builds: true, to compare the nodes with what your code builds on this machine")
            return own
    print_notice(f"engine.driver_builds: false, so the nodes are compared only with each other, because {obstacle}")
    return None
