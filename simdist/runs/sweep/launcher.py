"""Launch sweep points sequentially in this process, in parallel on this machine, or on a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from simdist.machine.signals import unless_stopped
from simdist.runs.observers import Board
from simdist.runs.sweep.parallel import cpus_of, side_by_side
from simdist.runs.sweep.runner import CarryOut, Point, Rule, one_by_one

if TYPE_CHECKING:
    from simdist.runs.session import Publish
    from simdist.scenario import Scenario


@contextmanager
def carrying_out(
    scenarios: Sequence[Scenario],
    *,
    parallel: int | None = None,
    ray_address: str | None = None,
    publish: Publish = lambda folder: None,
    rule: Rule | None = None,
) -> Iterator[CarryOut]:
    """Hold what runs points, and one Ray open for all that use it.

    Args:
        scenarios: of the points.
        parallel: at most so many at a time; None: one, or on a cluster as many as it has room for.
        ray_address: of a Ray cluster to run on.
        publish: see :func:`simdist.runs.runner.run`; for points that run in this process.
        rule: says when a run is not worth going on with; can be imported on a cluster's nodes.

    Raises:
        InputError: for a cluster that cannot be used.
    """
    # here, so that whoever stands in for them is found
    from simdist.ray.cluster import given, kept_alive
    from simdist.runs import resume, runner

    ray_address = given(ray_address)
    at_once = ray_address is not None or (parallel or 1) > 1
    on_ray = scenarios if at_once else [scenario for scenario in scenarios if scenario.engine.name == "ray"]
    if at_once:
        chosen = side_by_side(runner.run, resume.go_on, at_once=parallel, ray_address=ray_address, rule=rule)
    else:
        run = unless_stopped(partial(runner.run, publish=publish))
        chosen = one_by_one(run, unless_stopped(partial(resume.go_on, publish=publish)), rule=rule)
    with ExitStack() as stack:

        @cache
        def open_ray() -> None:
            cpus = (parallel or 1 if at_once else 1) * max(cpus_of(scenario) for scenario in on_ray)
            stack.enter_context(kept_alive(ray_address, cpus))

        def carry_out(todo: Sequence[Point], out: Path, board: Board) -> Iterator[tuple[Point, str]]:
            if not todo:  # a round of which all is there already, say: no reason to start a Ray
                return iter(())
            if on_ray and not open_ray.cache_info().currsize:
                board.phase("starting Ray")
                open_ray()
                board.phase("")
            return chosen(todo, out, board)

        if ray_address is not None and on_ray:
            open_ray()  # a cluster that does not answer is refused before anything is written
        yield carry_out
