"""Sharing of the constant-rate steps among sweep points that differ only in ``steps``.

Under a warmup-stable-decay schedule, such runs are identical until the shorter one starts to decay. Each run saves a
checkpoint there, and the next longer one resumes a copy of it. The constant-rate steps are thus trained once, and every
folder is bitwise identical to that of a run trained from step 1.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

from simdist.runs.checkpointing import UNSAVED_STATE
from simdist.runs.observers import SweepObserver
from simdist.runs.sweep.runner import Launcher, Point
from simdist.scenario import Scenario
from simdist.scenario.loading import override
from simdist.settings import declares
from simdist.storage.atomic import atomic_folder
from simdist.storage.checkpoints import FOLDER, CheckpointManager
from simdist.storage.config_diff import canonical_json
from simdist.storage.output_folder import is_vacant, unwritable_error
from simdist.storage.recorder import Recorder, write_json
from simdist.storage.schemas import Environment, read_json


def find_branching_obstacle(scenario: Scenario) -> str:
    """Return why runs of a scenario with different ``steps`` cannot share a checkpoint, or "" if they can."""
    rates = scenario.lr_schedule
    if not (scenario.lockstep and scenario.lockstep_by_default):
        return "the workers are not in lockstep, so they share no step at which to branch"
    # tests/studies/test_budgets.py checks every built-in schedule.
    if not declares(scenario.schedule, "ignores_total_steps"):
        return "a custom schedule may depend on the total number of steps, unless it sets ignores_total_steps"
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


def make_branching_launcher(launch: Launcher, points: Sequence[Point]) -> Launcher:
    """Wrap a launcher so that each point starts from a checkpoint of a shorter point with the same settings.

    Args:
        points: all points of the sweep, including the finished ones.
    """
    families: dict[str, list[Point]] = {}
    for point in sorted(points, key=lambda point: point.scenario.steps):
        key = canonical_json({**point.scenario.to_dict(), "steps": None})
        families.setdefault(point.name if find_branching_obstacle(point.scenario) else key, []).append(point)
    shorter = {point.name: family[:at] for family in families.values() for at, point in enumerate(family)}

    def carry_out(todo: Sequence[Point], out: Path, board: SweepObserver) -> Iterator[tuple[Point, str]]:
        pending = {point.name: point for point in todo}
        unsaved: set[str | None] = set()
        # A batch has at most one point of each family, so its points can run in parallel.
        for row in zip_longest(*([one for one in family if one.name in pending] for family in families.values())):
            batch = [one if one.scenario.label in unsaved else _add_checkpoint(one) for one in row if one is not None]
            for point in batch:
                if is_vacant(out / point.name):
                    _create_branch(point, shorter[point.name], out)
            retried = []
            for point, message in launch(batch, out, board):
                original = pending[point.name]
                if f"{UNSAVED_STATE}:" in message and original.scenario.checkpoint.every is None:
                    retried.append(original)
                else:
                    yield original, message
            for label in dict.fromkeys(point.scenario.label for point in retried):
                unsaved.add(label)
                board.print_line(f"{label}: trained once per budget, because its state {UNSAVED_STATE}")
            yield from launch(retried, out, board)

    return carry_out


def _add_checkpoint(point: Point) -> Point:
    """Return a point that saves a checkpoint before its decay, in addition to any that the user asked for."""
    shared, every = count_shared_steps(point.scenario), point.scenario.checkpoint.every
    if not shared or (every is not None and every <= shared):
        return point
    every = shared if every is None or every > point.scenario.steps else math.gcd(shared, every)
    return replace(point, scenario=override(point.scenario, {"checkpoint.every": every}))


def _create_branch(point: Point, shorter: Sequence[Point], out: Path) -> None:
    """Create a point's folder as an unfinished run, if a run in ``shorter`` has an intact checkpoint before its decay.

    Raises:
        InputError: if the folder cannot be written.
    """
    for parent in reversed(shorter):
        source = out / parent.name
        usable = CheckpointManager(source, {}, {}, 1).iter_earlier(count_shared_steps(parent.scenario) + 1)
        if (checkpoint := next(usable, None)) is None:
            continue
        environment = read_json(source / "environment.json", Environment)
        environment["branched_from"] = {"run": source.name, "step": checkpoint.step}
        try:
            with atomic_folder(out / point.name) as draft:
                shutil.copytree(checkpoint.folder, draft / FOLDER / checkpoint.folder.name)
                write_json(draft / "environment.json", environment)
                Recorder(draft).write_scenario(point.scenario.to_yaml())
        except OSError as error:
            raise unwritable_error(out / point.name, error) from error
        return
