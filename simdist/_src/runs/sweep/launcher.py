"""Launch sweep points sequentially in this process, in parallel on this machine, or on a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from simdist._src.base.machine.parallel_calls import has_cluster
from simdist._src.runs.callbacks import RunCallbacks
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.storage.schemas import read_summary
from simdist._src.runs.sweep.parallel import count_required_cpus, make_parallel_launcher
from simdist._src.runs.sweep.runner import (
    EarlyStoppingRule,
    Launcher,
    Point,
    make_sequential_launcher,
    run_or_resume_point,
)
from simdist._src.runs.sweep.speed_hint import suggest_faster_options

if TYPE_CHECKING:
    from simdist._src.runs.scenario import Scenario
    from simdist._src.runs.session import PublishFn


@contextmanager
def use_cluster(ray_address: str | None, parallel: int | None) -> Iterator[None]:
    """Within the block, stay connected to a cluster, if there is one, and let it retime and simulate for reports.

    The user's own connection counts as a cluster only for ``parallel`` runs, like in :func:`open_launcher`.

    Raises:
        InputError: if the cluster cannot be used.
    """
    from simdist._src.engines.ray.cluster import has_user_connection, keep_connected, normalize_address

    is_remote = normalize_address(ray_address) is not None or ((parallel or 1) > 1 and has_user_connection())
    if has_cluster() or not is_remote:
        yield
        return
    with keep_connected(ray_address, 1):
        from simdist._src.engines.ray.calls import (
            run_calls_as_tasks,  # imports Ray, whose settings connecting has just made
        )

        with run_calls_as_tasks():
            yield


@contextmanager
def open_launcher(
    scenarios: Sequence[Scenario],
    parallel: int | None = None,
    ray_address: str | None = None,
    *,
    publish: PublishFn = lambda folder: None,
    rule: EarlyStoppingRule | None = None,
) -> Iterator[Launcher]:
    """Yield a function that executes a sweep's runs (points), keeping one Ray connection open for all that need it.

    Args:
        scenarios: the scenarios of the points.
        parallel: the maximum number of concurrent points. Defaults to one locally, or to the cluster's capacity.
        ray_address: address of a Ray cluster to run on.
        publish: see :class:`simdist._src.runs.callbacks.RunCallbacks`. Applies only to points that run in this process.
        rule: an early-stopping rule, which must be importable on the cluster's nodes.

    Raises:
        InputError: if the cluster cannot be used.
    """
    # Imported here so that tests can substitute these modules.
    from simdist._src.engines.ray.cluster import keep_connected, normalize_address
    from simdist._src.runs import resume, runner

    ray_address = normalize_address(ray_address)
    at_once = ray_address is not None or (parallel or 1) > 1
    on_ray = scenarios if at_once else [scenario for scenario in scenarios if scenario.engine.name == "ray"]
    hooks = RunCallbacks(timeline=False) if at_once else RunCallbacks(publish=publish, timeline=False)
    run = partial(runner.run, hooks=hooks)
    run_point = partial(run_or_resume_point, run=run, go_on=partial(resume.resume_locked, hooks=hooks), rule=rule)
    if at_once:
        launch = make_parallel_launcher(run_point, parallel, ray_address)
    else:
        launch = make_sequential_launcher(run_point)
        if parallel is None:
            launch = partial(_launch_with_hint, launch)
    # This rejects an unreachable cluster before anything is written.
    with use_cluster(ray_address, parallel), ExitStack() as stack:

        @cache
        def open_ray() -> None:
            cpus = (parallel or 1 if at_once else 1) * max(count_required_cpus(scenario) for scenario in on_ray)
            stack.enter_context(keep_connected(ray_address, cpus))

        def carry_out(todo: Sequence[Point], out: Path, board: SweepObserver) -> Iterator[tuple[Point, str]]:
            if not todo:  # do not start Ray if every point is already finished
                return iter(())
            if on_ray and not has_cluster() and not open_ray.cache_info().currsize:
                board.set_phase("starting Ray")
                open_ray()
                board.set_phase("")
            return launch(todo, out, board)

        yield carry_out


def _launch_with_hint(
    launch: Launcher, todo: Sequence[Point], out: Path, board: SweepObserver
) -> Iterator[tuple[Point, str]]:
    """Run the points, and name faster options if the second one's pace means minutes. The first pays for imports."""
    for index, (point, message) in enumerate(launch(todo, out, board)):
        yield point, message
        if index == 1 and not message and not board.has_speed_hint:
            rest = [point.scenario for point in todo[2:]]
            pace = read_summary(out / point.name).get("wall_seconds", 0.0) / point.scenario.steps
            board.show_speed_hint(
                suggest_faster_options(rest, len(rest), pace * sum(scenario.steps for scenario in rest))
            )
