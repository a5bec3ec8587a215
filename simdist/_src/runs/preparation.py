"""The validation and build steps that precede both a new run and a resumed run."""

from __future__ import annotations

from simdist._src.base.errors import InputError, trap_exit
from simdist._src.base.files.remote import require_credentials
from simdist._src.clock.timing.compute.roofline import check_units
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.runs.builders import build_job, load_task
from simdist._src.runs.scenario.scenario import Scenario, check_optimizer_fits
from simdist._src.runs.scenario.size_limits import check_size
from simdist._src.runs.timing_builders import build_compute, build_step_simulator
from simdist._src.runs.transfer_settings import add_transfer_notes
from simdist._src.training.schedules import Job


@trap_exit(InputError)
def prepare_run(scenario: Scenario) -> tuple[Job, StepSimulator]:
    """Validate a scenario and return its training job and step-time model, without writing any files.

    Raises:
        InputError: if the scenario cannot run on this machine, or does not match its model, data or timing files.
    """
    require_credentials(scenario.to_dict())
    check_size(scenario)

    task = load_task(scenario)
    compute = build_compute(scenario)  # reads and validates the profiles and straggler traces
    simulator = build_step_simulator(scenario, compute)

    if compute.profile is not None:
        check_units(compute.profile, [unit.name for unit in task.units], compute.source)
    check_optimizer_fits(scenario, task.units)
    return add_transfer_notes(scenario, build_job(scenario, task, compute=compute)), simulator
