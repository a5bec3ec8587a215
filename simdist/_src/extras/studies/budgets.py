"""Token budgets of a study or sweep: the lengths at which each method is trained to the end of its schedule.

With ``auto``, every method first trains budget 1, where the baseline sets the target. Then each takes the next shorter
or longer of :data:`AUTO_BUDGETS`, on all its seeds, until every seed has a finished run on either side of the target.
A study goes on below its smallest budget in the same way, whether that is listed or not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from simdist._src.base.errors import InputError
from simdist._src.base.machine.signals import handle_signals
from simdist._src.reports.compare.budgets import merge_budgets
from simdist._src.reports.compare.comparison import Comparison, compare_by_rung, compare_runs
from simdist._src.reports.compare.loss_metrics import Target, loss_curve
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.token_multipliers import choose_reference
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.scenario.scenario import AUTO_BUDGETS, Budgets
from simdist._src.runs.storage.labels import list_labels
from simdist._src.runs.storage.output_folder import is_vacant
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.sweep.branching import (
    count_shared_steps,
    find_branching_obstacle,
    group_families,
    make_branching_launcher,
    remove_branch_checkpoints,
)
from simdist._src.runs.sweep.global_batch import describe_growing_batch
from simdist._src.runs.sweep.naming import folder_name
from simdist._src.runs.sweep.runner import (
    Launcher,
    Point,
    PointOutcome,
    expand_sweep,
    open_sweep,
    run_points,
    run_sweep,
)
from simdist._src.runs.user_code import watch_user_code

#: The multiples of ``steps`` that a study adds for a method that is beyond the target at its smallest budget.
_SPARE_BUDGETS = (0.03, 0.045, 0.0625, 0.09, *AUTO_BUDGETS)


def resolve_budgets(budgets: Budgets, scenarios: Sequence[Scenario]) -> Budgets:
    """Return no budgets in place of ``auto`` if every step of these runs is the last step of a shorter run."""

    def has_ending(scenario: Scenario) -> bool:
        schedule = scenario.schedule
        decays = scenario.lr_schedule.shape in ("linear", "cosine")
        return decays or (schedule.timeless and bool(schedule.explain_fixed_steps()))

    return () if budgets == "auto" and not any(map(has_ending, scenarios)) else budgets


def scale_to_budgets(scenario: Scenario, budgets: Budgets, with_spares: bool = False) -> list[Scenario]:
    """Return a scenario at each budget that it may train, shortest first; only itself without budgets.

    Those of ``auto`` and the spare ones are rounded to end with a synchronization, and none ends within the warmup.

    Raises:
        InputError: if two listed budgets round to the same number of steps, or one ends within the warmup.
    """
    if not budgets:
        return [scenario]
    steps, warmup, cycle = scenario.steps, scenario.lr_schedule.warmup, scenario.schedule.cycle

    def round_budgets(multiples: Sequence[float]) -> set[int]:
        rounded = (round(budget * steps / cycle) * cycle for budget in multiples if budget != 1)
        return {steps, *(count for count in rounded if count > warmup)}

    if budgets == "auto":
        counts = sorted(round_budgets(AUTO_BUDGETS))
    else:
        counts = sorted(round(budget * steps) for budget in budgets)
        if len({*counts}) < len(counts) or counts[0] <= warmup:
            raise InputError(
                f"budgets: got {list(budgets)}, which give {scenario.label or scenario.name!r} {counts} steps; "
                f"expected distinct step counts above lr_schedule.warmup ({warmup}): raise steps, or remove a budget"
            )
    spares = {count for count in round_budgets(_SPARE_BUDGETS) if warmup < count < counts[-1]} if with_spares else ()
    return [override(scenario, {"steps": count}) for count in sorted({*counts, *spares})]


def expand_budgets(points: Sequence[Point], budgets: Budgets, with_spares: bool = False) -> list[Point]:
    """Return each point at each budget. Budget 1 keeps its folder, so a finished study can be given budgets later."""
    expanded = []
    for point in points:
        for scenario in scale_to_budgets(point.scenario, budgets, with_spares):
            changes = {**point.changes, "steps": scenario.steps}
            unscaled = scenario.steps == point.scenario.steps
            expanded.append(point if unscaled else Point(folder_name(changes), changes, scenario))
    return expanded


def count_trained_steps(scaled: Sequence[Scenario]) -> int:
    """Return the steps that one seed trains for these budgets, shortest first, counting shared steps once."""
    return sum(budget.steps for budget in scaled) - sum(map(count_shared_steps, scaled[:-1]))


def bound_budgets(scenario: Scenario, budgets: Budgets) -> tuple[list[Scenario], list[Scenario]]:
    """Return the fewest and the most budgets that a method trains."""
    scaled = scale_to_budgets(scenario, budgets)
    return [budget for budget in scaled if budget.steps <= scenario.steps][-2:] if budgets == "auto" else scaled, scaled


def list_budget_notes(scenarios: Sequence[Scenario], budgets: Budgets) -> list[str]:
    """Return notes on the methods whose budgets share no steps, lack a cooldown or end between synchronizations."""
    labels: dict[str, dict[str, None]] = {}
    for scenario in scenarios if budgets else ():
        notes, cycle = [], scenario.schedule.cycle
        if obstacle := find_branching_obstacle(scenario):
            notes.append(f"trained once per budget, because {obstacle}")
        if scenario.lr_schedule.shape in ("constant", "step"):
            notes.append("budgets end without a cooldown; lr_schedule.shape=linear with decay_fraction=0.2 adds one")
        if partial := [budget.steps for budget in scale_to_budgets(scenario, budgets) if budget.steps % cycle]:
            notes.append(f"the budgets of {partial} steps end within the schedule's cycle of {cycle} steps")
        for note in notes:
            labels.setdefault(note, {})[scenario.label or scenario.name] = None
    return [f"{', '.join(names)}: {note}" for note, names in labels.items()]


@handle_signals()
@watch_user_code()
def train_sweep(
    sweep: Sweep, out: Path, carry_out: Launcher, *, board: SweepObserver, publish: Callable[[Path], None]
) -> list[PointOutcome]:
    """Run a sweep as :func:`simdist._src.runs.sweep.runner.run_sweep` does, at each of its budgets."""
    scenarios = [point.scenario for point in expand_sweep(sweep)]
    if not (budgets := resolve_budgets(sweep.budgets, scenarios)):
        return run_sweep(sweep, out, carry_out, board=board, publish=publish)
    for note in filter(None, [describe_growing_batch(sweep, scenarios), *list_budget_notes(scenarios, budgets)]):
        board.print_line(note)
    return train_budgets({out: sweep}, budgets, out, carry_out, board, publish)


def train_budgets(
    sweeps: Mapping[Path, Sweep],
    budgets: Budgets,
    root: Path,
    carry_out: Launcher,
    board: SweepObserver,
    publish: Callable[[Path], None],
    *,
    is_study: bool = False,
) -> list[PointOutcome]:
    """Train the ``sweeps``, given by their folders at or below ``root``, together at their ``budgets``.

    Args:
        is_study: whether to add shorter budgets where the target needs them, and count a diverged run as finished.

    Returns:
        The outcome of each budget that was needed or is stored, by point and then by length. Names are relative to
        ``root``.
    """
    points: list[Point] = []
    todo: list[Point] = []
    finished = set()
    spares = set()
    callbacks = {}
    with ExitStack() as stack:
        for folder, sweep in sweeps.items():
            units = expand_sweep(sweep)
            planned = {point.name for point in expand_budgets(units, budgets)}
            wanted = expand_budgets(units, budgets, with_spares=is_study)
            opened = open_sweep(sweep, folder, board, publish, or_diverged=is_study, points=wanted)
            stored, ready, callbacks[folder] = stack.enter_context(opened)
            prefix = folder.relative_to(root)
            first = {point.name for point in units} if budgets == "auto" else planned
            finished |= {str(prefix / name) for name in ready}
            for asked, point in zip(wanted, stored, strict=True):
                points.append(replace(point, name=str(prefix / point.name)))
                if asked.name not in planned:
                    spares.add(points[-1].name)
                if asked.name in first or not is_vacant(folder / point.name):
                    todo.append(points[-1])
        # Few studies need a spare budget, so no run saves a checkpoint for one.
        branching = [point for point in points if point.name not in spares]
        launch = make_branching_launcher(carry_out, branching) if budgets else carry_out
        outcomes: dict[str, PointOutcome] = {}
        announced: set[str] = set()
        while todo:
            batch = run_points(todo, finished, root, launch, board, lambda run: callbacks[run.parent](run))
            outcomes |= {outcome.point.name: outcome for outcome in batch}
            has_failed = any(outcome.summary.get("status") not in ("done", "diverged") for outcome in batch)
            if has_failed or not (budgets == "auto" or spares):
                break
            todo = _choose_next_points(points, outcomes, root)
            labels = dict.fromkeys(str(point.scenario.label) for point in todo if point.name in spares)
            if labels.keys() - announced:
                board.print_line(f"Adding shorter budgets to enclose the target: {list_labels(labels)}")
                announced.update(labels)
            if budgets == "auto" and not todo:
                remove_branch_checkpoints(branching, root)
    return [outcomes[point.name] for point in points if point.name in outcomes]


def _choose_next_points(points: Sequence[Point], tried: Mapping[str, PointOutcome], root: Path) -> list[Point]:
    """Return the budgets to train next for the targets that a report of the ``tried`` points would choose."""

    def compare_race(runs: Sequence[Run], _: Sequence[Path]) -> Comparison:
        return compare_runs(merge_budgets([replace(run, retimed=()) for run in runs], always=True))

    if not (paths := [root / name for name, outcome in tried.items() if outcome.summary.get("steps")]):
        return []
    whole = compare_by_rung(paths, None, compare_race)
    families = {(root / name).resolve(): family for name, family in group_families(points).items()}

    def list_needed(comparison: Comparison, target: Target) -> Iterator[str]:
        for method in comparison.methods:
            for side in _find_open_sides(method, target):
                for run in method.runs:
                    names = [point.name for point in families[run.path.resolve()]][::side]
                    outermost = max(index for index, name in enumerate(names) if name in tried)
                    # After a budget that diverged, the next one would leave a gap.
                    if tried[names[outermost]].summary.get("status") == "done":
                        yield from names[outermost + 1 : outermost + 2]

    races = [*whole.rungs.values()] or [whole]
    needed = {name for race in races for name in list_needed(race, race.baseline_target or race.target)}
    if not needed:  # only now are the targets final that depend on which methods miss the baseline's
        sizes = [size for series in whole.by_workers.values() for size in series.values()]
        needed = {name for race in (*races, *sizes) for name in list_needed(race, race.target)}
        for race in races:
            with suppress(InputError):  # it has no token multipliers
                needed.update(list_needed(race, choose_reference(race)[0]))
    return [point for point in points if point.name in needed]


def _find_open_sides(method: Method, target: Target) -> list[int]:
    """Return -1 if a seed needs a shorter budget to enclose the target, and 1 if it needs a longer one."""
    curves = [loss_curve(run.steps, target.curve)[1] for run in method.runs]
    if not (target.exists and all(map(len, curves))):
        return []
    # More steps do not help a method that has stopped improving.
    improves = (
        all(len(curve) < 2 for curve in curves)
        or fmean(curve[-1] - curve[-2] for curve in curves if len(curve) > 1) < 0
    )
    # A single budget gives no curve, even if it meets the target exactly.
    starts_below = any(losses[0] < target.loss or losses.tolist() == [target.loss] for losses in curves)
    ends_above = any(losses.min() > target.loss for losses in curves)
    return [-1] * starts_below + [1] * (ends_above and improves)
