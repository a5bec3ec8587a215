"""One start for all points of a workload on a cluster, without a model on the driver.

The driver pins the commits, hashes the data and the model's files, and has the say on the libraries' versions. One node
builds the model. Every other node builds it with the same seed, and compares, before it trains a point.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from simdist._src.base.errors import InputError
from simdist._src.base.machine.parallel_calls import has_cluster
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.user_frames import describe_error
from simdist._src.engines.ray.notices import post_notice
from simdist._src.engines.ray.runtime_env import format_node_name, get_node_id
from simdist._src.runs.builders import build_task
from simdist._src.runs.input_consistency import DriverInputs, describe_workload
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.stored_models import attach_commits
from simdist._src.runs.start_state import (
    StartState,
    check_start,
    describe_start,
    pin_commits,
)
from simdist._src.runs.sweep.grid import GridPoint
from simdist._src.runs.user_code import pin_value
from simdist._src.runs.user_state import preserve_user_state

if TYPE_CHECKING:
    from simdist._src.engines.ray.tasks import FolderJob


_RESULT_FILE = "result.pickle"


@dataclass(frozen=True)
class SharedStart:
    """The model that the Ray node with the ID ``node``, or else the driver, has built with ``seed``."""

    state: StartState
    seed: int
    node: str | None


#: In a task's process, its own start for each that it was compared with. Only a first build is free of caches.
_built: dict[str, StartState] = {}


def make_job(name: str, fill: Callable[[Path], str], scenario: Scenario) -> FolderJob:
    """Return the job of a task that builds the scenario's model."""
    from simdist._src.engines.ray.tasks import FolderJob

    engine = scenario.engine
    return FolderJob(name, fill, cpus=engine.threads or 1, cuda=engine.device == "cuda" and engine.name != "ray")


def pack_inputs(scenario: Scenario, start: SharedStart | None) -> DriverInputs:
    """Return a point's scenario for a task. With a ``start``, that runs on a cluster, and compares its inputs."""
    if start is None:
        return DriverInputs.from_scenario(pin_commits(scenario), None)
    return DriverInputs.for_cluster(attach_commits(scenario, start.state.commits), start.state.libraries)


def inspect_model[T](function: Callable[[Scenario], T], scenario: Scenario) -> T:
    """Return ``function(scenario)``, which builds the scenario's model. With a cluster, a node calls it.

    Raises:
        InputError: with the message of any error on the node.
    """
    if not has_cluster():
        with preserve_user_state():
            return function(scenario)
    name = "a check of the model"
    results, failures = _call_on_nodes(function, {name: scenario})
    if failures:
        raise InputError(failures[name])
    return results[name]


def find_starts(points: Sequence[GridPoint[Scenario]]) -> tuple[dict[str, SharedStart], dict[str, str]]:
    """Have a node build each workload that this command has not yet built.

    Returns:
        By the name of a point: its start, and else the error with which it could not be built.
    """
    known: dict[str, SharedStart] = pin_value("starts", dict)
    workloads = {point.name: describe_workload(point.scenario) for point in points}
    failures: dict[str, str] = {}
    # A point may fail for its mesh or its optimizer, so the next one of the workload takes its turn.
    while waiting := [point for point in points if workloads[point.name] not in known and point.name not in failures]:
        first = {workloads[point.name]: point for point in reversed(waiting)}.values()
        starts, failed = _build_starts({point.name: point.scenario for point in first})
        failures |= failed
        known |= {workloads[name]: start for name, start in starts.items()}
    return {name: known[workload] for name, workload in workloads.items() if name not in failures}, failures


def _build_starts(scenarios: Mapping[str, Scenario]) -> tuple[dict[str, SharedStart], dict[str, str]]:
    """Like :func:`_call_on_nodes` for the scenarios' starts, but follow ``engine.driver_builds``."""
    remote = {name: scenario for name, scenario in scenarios.items() if not scenario.engine.driver_builds}
    starts, failures = _call_on_nodes(_build_start, remote)
    for name, scenario in ((name, scenario) for name, scenario in scenarios.items() if name not in remote):
        try:
            starts[name] = SharedStart(_describe_on_driver(pin_commits(scenario)), scenario.seed, None)
        except InputError as error:
            failures[name] = describe_error(error)
    return starts, failures


@preserve_user_state()
def _describe_on_driver(scenario: Scenario) -> StartState:
    start = describe_start(scenario, build_task(scenario, hosts_workers=False), "the driver")
    return replace(start, may_be_cached=False)  # the nodes get the tensors that the driver has cached


def _call_on_nodes[T](
    function: Callable[[Scenario], T], scenarios: Mapping[str, Scenario]
) -> tuple[dict[str, T], dict[str, str]]:
    """Return by name the results of ``function`` on the cluster, and the error messages of the calls that fail."""
    from simdist._src.engines.ray.tasks import run_folder_jobs

    jobs = [
        make_job(name, partial(_call, function, DriverInputs.for_cluster(scenario)), scenario)
        for name, scenario in scenarios.items()
    ]
    with locked_tempdir() as scratch:
        messages = dict(run_folder_jobs(jobs, scratch, None, print_notice, here=False))
        files = {name: scratch / name / _RESULT_FILE for name, message in messages.items() if not message}
        results = {name: pickle.loads(file.read_bytes()) for name, file in files.items()}
    return results, {name: message for name, message in messages.items() if message}


def _call(function: Callable[[Scenario], object], inputs: DriverInputs, folder: Path) -> str:
    """Write the function's result to ``folder``, and return an error message, or an empty string on success."""
    try:
        scenario = pin_commits(load_checked(inputs, None))  # the driver may have no access to huggingface.co
        with inputs.explain_errors(), preserve_user_state():
            result = function(scenario)
    except Exception as error:  # a failed point must not abort the others
        return describe_error(error)
    folder.mkdir(parents=True)
    (folder / _RESULT_FILE).write_bytes(pickle.dumps(result))
    return ""


def _build_start(scenario: Scenario) -> SharedStart:
    return SharedStart(_describe_own(scenario), scenario.seed, get_node_id())


@preserve_user_state()
def _describe_own(scenario: Scenario) -> StartState:
    return describe_start(scenario, build_task(scenario), format_node_name())


def load_checked(inputs: DriverInputs, start: SharedStart | None) -> Scenario:
    """Return a point's scenario in its task. Raise InputError if this node would train something else."""
    with inputs.explain_errors():
        scenario = inputs.load_scenario()
        inputs.install_tensors(scenario)
        if inputs.edited:  # only a build shows which modules the workload imports
            _describe_own(scenario)
        inputs.check(scenario, None)
        if start is not None and start.node != get_node_id():
            _compare(start.state, partial(_describe_own, override(scenario, {"seed": start.seed})))
    return scenario


def _compare(expected: StartState, build: Callable[[], StartState]) -> None:
    key = repr(expected)
    if key not in _built:
        _built[key] = build()
    if warning := check_start(expected, _built[key], build):
        post_notice(warning)
