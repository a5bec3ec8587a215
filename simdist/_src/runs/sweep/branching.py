"""Sharing of the constant-rate steps among sweep points that differ only in ``steps``.

Under a warmup-stable-decay schedule, such runs are identical until the shorter one starts to decay. The run that first
passes that step saves a checkpoint, and the other resumes a copy of it. The constant-rate steps are thus trained once,
and every folder is bitwise identical to that of a run trained from step 1.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

from simdist._src.base.settings import declares
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.storage.atomic import atomic_folder
from simdist._src.runs.storage.checkpoints import FOLDER, Checkpoint, CheckpointManager
from simdist._src.runs.storage.config_diff import canonical_json
from simdist._src.runs.storage.output_folder import is_vacant, unwritable_error
from simdist._src.runs.storage.recorder import Recorder, write_json
from simdist._src.runs.storage.schemas import Environment, read_json
from simdist._src.runs.sweep.runner import Launcher, Point
from simdist._src.worker.program.run_length import follows_progress

#: A run saves no checkpoints for runs below this fraction of its length, which cost little to train from step 1.
_MIN_BRANCH_LENGTH = 0.3


def find_branching_obstacle(scenario: Scenario) -> str:
    """Return why runs of a scenario with different ``steps`` cannot share a checkpoint, or "" if they can."""
    rates = scenario.lr_schedule
    if not (scenario.lockstep and scenario.lockstep_by_default):
        return "the workers are not in lockstep, so they share no step at which to branch"
    # tests/extras/studies/test_budgets.py checks every built-in schedule.
    if not declares(scenario.schedule, "ignores_total_steps"):
        return "a custom schedule may depend on the total number of steps, unless it sets ignores_total_steps"
    if follows_progress(scenario.optimizer.unwrap()):
        return "the optimizer follows the run's progress"
    if rates.shape in ("linear", "cosine") and rates.decay_fraction in (None, 1):
        return "the learning rate decays over the whole run; set lr_schedule.decay_fraction=0.2 to share steps"
    return ""


def count_shared_steps(scenario: Scenario) -> int:
    """Return how many of a run's steps a longer run of the same scenario can reuse."""
    if find_branching_obstacle(scenario):
        return 0
    rates, steps = scenario.lr_schedule, scenario.steps
    stable = steps if rates.decay_fraction is None else rates.count_steps_before_decay(steps)
    return min(stable, steps - 1)  # the last step also evaluates


def group_families(points: Sequence[Point]) -> dict[str, list[Point]]:
    """Return by each point's name its family, shortest first: the points that are equal except for ``steps``."""
    families: dict[str, list[Point]] = {}
    for point in sorted(points, key=lambda point: point.scenario.steps):
        families.setdefault(canonical_json({**point.scenario.to_dict(), "steps": None}), []).append(point)
    return {point.name: family for family in families.values() for point in family}


def make_branching_launcher(launch: Launcher, points: Sequence[Point]) -> Launcher:
    """Wrap a launcher so that each point starts from a checkpoint of another point with the same settings.

    Args:
        points: all points that may ever branch, including the finished ones. Any other trains from step 1.
    """
    branching = group_families(points)

    def carry_out(todo: Sequence[Point], out: Path, board: SweepObserver) -> Iterator[tuple[Point, str]]:
        families = {point.name: [point] for point in todo} | branching
        pending = {point.name: point for point in todo}
        queues: dict[str, list[Point]] = {}
        for point in todo:
            first = point if find_branching_obstacle(point.scenario) else families[point.name][0]
            queues.setdefault(first.name, []).append(point)
        # A batch has at most one point of each family, so its points can run in parallel.
        for row in zip_longest(*queues.values()):
            batch = [_add_checkpoints(point, branching.get(point.name, ())) for point in row if point is not None]
            for point in batch:
                if count_shared_steps(point.scenario) and is_vacant(out / point.name):
                    _create_branch(point, families[point.name], out)
            yield from ((pending[point.name], message) for point, message in launch(batch, out, board))

    return carry_out


def remove_branch_checkpoints(points: Sequence[Point], out: Path) -> None:
    """Remove the checkpoints that the runs of ``points`` hold only for branching."""
    families = group_families(points)
    for point in points:
        if point.scenario.checkpoint.every is None and not (out / point.name).is_symlink():
            for step in _list_branch_steps(point, families[point.name]) - {*point.scenario.checkpoint.at}:
                CheckpointManager(out / point.name, {}, {}, 1).remove(step)


def _list_branch_steps(point: Point, family: Sequence[Point]) -> set[int]:
    """Return the steps after which a point, or a shorter one of its family, leaves the shared steps."""
    longest = point.scenario.steps
    branching = (point for point in family if _MIN_BRANCH_LENGTH * longest <= point.scenario.steps <= longest)
    return {count_shared_steps(point.scenario) for point in branching} - {0}


def _add_checkpoints(point: Point, family: Sequence[Point]) -> Point:
    """Return a point that saves the checkpoints from which its family branches, besides those the user asked for."""
    steps = sorted({*point.scenario.checkpoint.at, *_list_branch_steps(point, family)})
    return replace(point, scenario=override(point.scenario, {"checkpoint.at": steps}))


def _find_checkpoint(point: Point, family: Sequence[Point], out: Path) -> Checkpoint | None:
    """Return the latest intact checkpoint in a family's runs that precedes both their decay and that of ``point``."""
    limits = {other.name: min(map(count_shared_steps, (other.scenario, point.scenario))) for other in family}
    best = None
    for name in sorted(limits, key=limits.__getitem__, reverse=True):
        if best is not None and best.step >= limits[name]:
            break
        found = next(CheckpointManager(out / name, {}, {}, 1).iter_earlier(limits[name] + 1), None)
        if found is not None and (best is None or found.step > best.step):
            best = found
    return best


def _create_branch(point: Point, family: Sequence[Point], out: Path) -> None:
    """Create a point's folder as an unfinished run, if its family has a checkpoint from which it can continue.

    Raises:
        InputError: if the folder cannot be written.
    """
    if (checkpoint := _find_checkpoint(point, family, out)) is None:
        return
    source = checkpoint.folder.parent.parent
    environment = read_json(source / "environment.json", Environment)
    environment["branched_from"] = {"run": source.name, "step": checkpoint.step}
    try:
        with atomic_folder(out / point.name) as draft:
            shutil.copytree(checkpoint.folder, draft / FOLDER / checkpoint.folder.name)
            write_json(draft / "environment.json", environment)
            Recorder(draft).write_scenario(point.scenario.to_yaml())
    except OSError as error:
        raise unwritable_error(out / point.name, error) from error
