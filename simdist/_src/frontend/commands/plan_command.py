"""``simdist plan MODEL``: estimate traffic, step time and memory from shapes, and print or save the estimates."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist._src.base.machine.parallel_calls import ForkedCall
from simdist._src.base.machine.terminal import print_notice
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.layout_search import MIN_GAIN, LayoutSearch, explain_fixed_layout
from simdist._src.extras.planner.lazy_fields import replace_lazily
from simdist._src.extras.planner.measured_speed import calibrate_plan
from simdist._src.extras.planner.memory_fit import MAX_SLOWDOWN, MemoryFit, change_plan, fit_memory, plan_in_memory
from simdist._src.extras.planner.model_argument import is_bare_model
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.notes import list_plan_notes
from simdist._src.extras.planner.remedies import find_remedy
from simdist._src.extras.planner.setup_text import name_model
from simdist._src.extras.planner.site_selection import SubsetPlan, has_unequal_sites, plan_best_site, plan_best_subset
from simdist._src.extras.studies.loading import load_definitions
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.frontend.commands.plan_header import (
    describe_training,
    format_plan_header,
    list_measurement_advice,
    list_setup_lines,
)
from simdist._src.frontend.commands.plan_reduce_dtype import planner
from simdist._src.frontend.commands.plan_summary import (
    CONVERGENCE_NOTE,
    describe_batch_split,
    describe_rejections,
    describe_step,
    describe_unhelpful_sites,
    format_options,
    summarize_plan,
)
from simdist._src.frontend.commands.plan_tables import build_plan_tables
from simdist._src.runs.measured_step import MeasuredStep
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.link_rates import describe_uncrossed_bandwidth, explain_bandwidth_plateaus
from simdist._src.runs.scenario.loading import parse_over, parse_set
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.storage.atomic import atomic_folder, write_text_atomically
from simdist._src.runs.storage.operation_log import write_program
from simdist._src.runs.storage.output_folder import claim_folder, detect_folder_kind, is_vacant, unwritable_error
from simdist._src.runs.storage.recorder import Recorder, mean_times, write_json
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist._src.runs.storage.taken_buckets import describe_buckets
from simdist._src.runs.stored_defaults import StoredDefaults
from simdist._src.runs.sweep.runner import diff_saved_scenario

#: See "Plans on GPUs" in docs/fidelity.md.
_UNRELIABLE_WORKERS = 128


def resolve_plan_scenarios(
    model: str, changes: Sequence[str], over: Sequence[str], layout: SiteLayout | None = None
) -> dict[str, Scenario]:
    """Return the scenario of every combination of ``--over``, by name.

    Raises:
        InputError: if the model is unknown or a setting is invalid.
    """
    resolved, fixed, varied = _resolve_model(model, bool(over)), parse_set(changes), parse_over(over)
    points = build_plan_points(resolved, fixed, varied, layout)
    return layout.split_batches(points, {*fixed, *varied}) if layout else points


def calibrate_command(model: str, changes: Sequence[str], layout: SiteLayout, measured: MeasuredStep) -> str:
    """Print how a measured step is read, and return the ``KEY=VALUE`` that scales the passes to it.

    If the model has several methods, the measurement is taken to be of the first.
    """
    first, *_ = resolve_plan_scenarios(model, changes, (), layout).values()
    calibration = calibrate_plan(first, measured)
    print_notice(calibration.describe())
    return f"compute.scale={calibration.scale}"


def plan_command(
    model: str,
    changes: Sequence[str],
    over: Sequence[str],
    out: Path | None,
    layout: SiteLayout | None = None,
    tokens: float | None = None,
    verbose: bool = False,
    returns_data: bool = True,
    best_layout: bool = False,
) -> dict[str, Any]:
    """Estimate every combination of ``--over``, print the results, and return the estimates as plain data.

    Args:
        out: if given, each estimate is also saved in a folder.
        layout: the sites that replace the model's network and mesh.
        tokens: the token budget, for which the training time is shown.
        verbose: whether to print all settings and the table for a single plan too, as for several.
        returns_data: if false, the result is empty, which saves the figures that only JSON output has.
        best_layout: whether to plan each scenario in its fastest layout, whose options are printed first.

    Raises:
        InputError: if the model is unknown, a setting is invalid, or the training method's communication cannot be
            derived from shapes alone.
    """
    from rich.console import Console

    points = resolve_plan_scenarios(model, changes, over, layout)
    if out is not None and len(points) > 1:
        stored = StoredDefaults(out)
        given = {*parse_set(changes), *parse_over(over)}
        points = {name: change_plan(point, stored.find_overrides(point, name, given)) for name, point in points.items()}
        for note in stored.describe():
            print_notice(note)
    layouts: dict[str, dict[str, Any]] = {}
    if best_layout:
        layouts = choose_layouts(points, {*parse_set(changes), *parse_over(over)})
        points = {name: change_plan(scenario, layouts[name]) for name, scenario in points.items()}
    if any(scenario.losses for scenario in points.values()):
        from simdist._src.frontend.commands.plan_losses import import_command

        return import_command(points, out, tokens)
    # A saved plan has the times that `simdist retime` gives it, to the bit.
    simulators = SimulatorCache(shortcuts=out is None)
    plan_point = _make_estimator(points, simulators)
    if out is None:
        plans = {name: plan_point(name) for name in points}
    elif len(points) == 1:
        with claim_folder(out, "plan") as claim, claim.initializing():
            plans = {name: plan_point(name) for name in points}
            write_plan(next(iter(plans.values())), out)
    else:
        plans = _estimate_and_save(points, out, plan_point)
    labels = [estimate.scenario.label for estimate in plans.values()]
    names = [name_model(point) if name == point.name else name for name, point in points.items()]
    titles = list(map(str, labels if all(labels) and len(set(labels)) == len(labels) else names))
    if out is not None:
        simulators = SimulatorCache()
    only, *others = plans.values()
    # Several plans are the user's own search, so no other layouts or sites are tried for them.
    if others or only.memory.fits():
        remedies = {name: find_remedy(estimate, simulators) for name, estimate in plans.items()}
        fit = None if others else fit_memory(only, simulators)
    else:
        # The search for a layout takes about as long, so the remedy is found on another core.
        wait = ForkedCall(lambda: (only.bottleneck, find_remedy(only, simulators)))
        fit = fit_memory(only, simulators)
        bottleneck, remedy = wait()
        only = replace_lazily(only, bottleneck=bottleneck)
        plans = dict.fromkeys(plans, only)
        remedies = dict.fromkeys(plans, remedy)
    subset = _review_sites(only.scenario, fit, simulators) if fit else None
    for title, (name, estimate) in zip(titles, plans.items(), strict=True):
        first, *details = summarize_plan(estimate, remedies[name], tokens, fit)
        details += describe_batch_split(estimate)
        if buckets := describe_buckets(estimate.bucket_summary):
            details.append(f"Buckets: {buckets}, chosen by overlap.buckets=auto.")
        details += describe_unhelpful_sites(estimate.scenario, subset, layout.names if layout else (), tokens)
        print(f"{title}: {first}", *details, sep="\n  ")
    if any(remedies[name] and estimate.memory.fits() for name, estimate in plans.items()):
        print(CONVERGENCE_NOTE)
    console = Console()
    console.print()
    if verbose or others:
        console.print(format_plan_header(list(plans.values())), highlight=False, markup=False, emoji=False)
    else:
        print(*list_setup_lines(only, only.scenario), describe_training(only.scenario), describe_step(only), sep="\n")
    given = {*parse_set(changes), *parse_over(over)} if is_bare_model(model) else {"wire"}
    notes = list(dict.fromkeys(note for notes in list_plan_notes(list(plans.values()), given) for note in notes))
    if "network.bandwidth" in {*parse_set(changes), *parse_over(over)}:
        notes += describe_uncrossed_bandwidth(plan.bottleneck_bytes_per_step for plan in plans.values())
    for note in notes:
        console.print(f"note: {note}", highlight=False, markup=False)
    advice = list_measurement_advice(points.values())
    if verbose or others:
        for table in build_plan_tables(list(zip(titles, plans.values(), strict=True)), console.width):
            console.print(table)
        for line in advice:
            print(line)
    else:
        measure = "--measured 52000tokens/s (your speed) to narrow the range, " if advice else ""
        print(f"Add {measure}--verbose, --best-layout or --compare.")
    for line in explain_bandwidth_plateaus([(estimate.scenario, estimate.step_seconds) for estimate in plans.values()]):
        print(line)
    if out is not None:
        print(f"Plan folder: {out}")
    if not returns_data:
        return {}
    return {
        "plans": {
            name: {
                **estimate.to_dict(),
                "days": None if tokens is None else estimate.count_days(tokens),
                "remedy": (own := remedies[name]) and own._asdict(),
                "memory_fit": fit and fit.to_dict(),
                "best_layout": layouts.get(name),
                "unhelpful_sites": subset and subset.to_dict(tokens),
            }
            for name, estimate in plans.items()
        },
        "notes": notes,
    }


@disable_full_gc(PLAN_THRESHOLD)
def choose_layouts(points: Mapping[str, Scenario], given: Collection[str]) -> dict[str, dict[str, Any]]:
    """Print the fastest layout of each scenario, and return its overrides by name.

    Args:
        given: the dotted keys that the user has set.
    """
    simulators = SimulatorCache()
    layouts = {}
    for name, scenario in points.items():
        configured = plan(scenario, simulators)
        search = LayoutSearch(scenario, given, simulators)
        _, fit = search.plan_fastest(scenario, MAX_SLOWDOWN)
        layouts[name] = fit.settings if fit.plan else {}
        title = "Best layout" if len(points) == 1 else f"Best layout for {name}"
        print(f"{title}: {_describe_layout_choice(fit, configured)}")
        if scenario.workers >= _UNRELIABLE_WORKERS:
            print(f"  From {_UNRELIABLE_WORKERS} GPUs on, plans order measured layouts poorly: time a few of them.")
        for line in describe_rejections(fit.rejected or search.rejections.reasons):
            print(f"  {line}")
        if search.fixed:
            print(f"  Kept as you set them: {', '.join(search.fixed)}.")
    print("  Replicas and stages stay. Context parallelism and interleaved stages need `launch --shapes-only`.")
    return layouts


def _describe_layout_choice(fit: MemoryFit, configured: RunEstimate) -> str:
    if fit.plan is None:
        return "none fits in memory."
    if fit.settings:
        speedup = configured.count_days(1) / fit.plan.count_days(1)
        caveat = "" if configured.memory.fits() else ", which does not fit in memory"
        return f"{format_options(fit.settings)}\n  {speedup:.2f}x the throughput of your layout{caveat}."
    if reason := explain_fixed_layout(configured.scenario, configured.memory.known):
        return f"no other was tried, because {reason}."
    return f"as configured. None found with room in memory is {MIN_GAIN - 1:.0%} faster."


def _review_sites(scenario: Scenario, fit: MemoryFit, simulators: SimulatorCache) -> SubsetPlan | None:
    """Return the plan without the sites that are not worth including, if they are unequal and the scenario fits."""
    if fit.plan is None or not has_unequal_sites(scenario):
        return None
    alone = None
    with suppress(InputError):  # the optimizer may need this schedule or several replicas
        synchronous = vary_scenario(scenario, {"schedule": "every_step", "compression": {}})
        alone = plan_best_site(synchronous, simulators)
    return plan_best_subset(scenario, fit.plan, alone, partial(plan_in_memory, simulators=simulators))


def _resolve_model(model: str, varied: bool) -> str | Scenario | Sweep:
    """Return the sweep to estimate if ``model`` is a file that defines a sweep or study, otherwise ``model`` itself.

    If ``--over`` was given (``varied``) and the file also defines a scenario, ``model`` is returned unchanged.
    """
    if is_bare_model(model):
        return model
    definitions = load_definitions(model)
    comparison = definitions.get("study") or definitions.get("sweep")
    if comparison is None or (varied and "scenario" in definitions):
        return model
    return comparison.untuned if isinstance(comparison, StudySettings) else comparison


def _make_estimator(points: Mapping[str, Scenario], simulators: SimulatorCache) -> Callable[[str], RunEstimate]:
    """Return a function that takes a name in ``points`` and estimates that scenario, naming it in any error."""
    plan_scenario = planner(points.values())

    def planned(name: str) -> RunEstimate:
        try:
            return plan_scenario(points[name], simulators)
        except InputError as error:
            if len(points) == 1:
                raise
            raise InputError(f"{name}: {error}") from error

    return planned


def _estimate_and_save(
    points: Mapping[str, Scenario], out: Path, plan_point: Callable[[str], RunEstimate]
) -> dict[str, RunEstimate]:
    """Estimate several scenarios and save each in its own subfolder, leaving existing subfolders unchanged.

    Raises:
        InputError: if ``out`` or one of these subfolders contains other results.
    """
    plans: dict[str, RunEstimate] = {}

    def write_index() -> None:
        write_json(out / "plan.json", {"plans": {name: estimate.to_dict() for name, estimate in plans.items()}})

    with claim_folder(out, "plan", several=True) as claim:
        for name, scenario in points.items():
            _check_folder(out / name, scenario)
        with claim.initializing():
            write_index()
            # sweep.yaml only identifies this folder; the estimates are in the subfolders.
            first = next(iter(points.values()))
            write_text_atomically(out / "sweep.yaml", Sweep(name=f"{first.name}-plan", base=first).to_yaml())
        for name in points:
            plans[name] = plan_point(name)
            try:
                if is_vacant(out / name):
                    with atomic_folder(out / name) as folder:
                        write_plan(plans[name], folder)
                write_index()
            except OSError as error:
                raise unwritable_error(out / name, error) from error
    return plans


def _check_folder(folder: Path, scenario: Scenario) -> None:
    """Raise InputError unless a folder is vacant or contains the estimate for this scenario."""
    if is_vacant(folder):
        return
    if detect_folder_kind(folder) != "plan" or diff_saved_scenario(folder, scenario.to_dict()):
        raise InputError(
            f"--out: got {str(folder)!r}, which contains something other than this point's plan; choose another "
            "--out, or delete the folder"
        )


def write_plan(planned: RunEstimate, folder: Path) -> None:
    """Save an estimate as a run folder without training results, so that ``simdist retime`` can read it.

    ``plan.json`` contains the data of the printed tables. In ``summary.json``, the losses and the parameter hash are
    null and ``engine`` is ``plan``.
    """
    folder.mkdir(parents=True, exist_ok=True)
    recorder, sent = Recorder(folder), 0
    recorder.begin(planned.scenario.to_yaml(), {"seed": planned.scenario.seed, "data_sha256": "none (plan)"})
    workers = planned.scenario.workers
    for step, times in enumerate(planned.times, 1):
        sent += times.sent
        sizes = {"sent_bytes_total": sent, "sent_bytes_per_worker": times.sent / workers}
        recorder.step({"step": step, **{name: getattr(times, name) for name in TIME_COLUMNS}, **sizes})
    write_program(folder / "program.json", planned.recording)
    write_json(folder / "plan.json", planned.to_dict())
    from simdist._src.frontend.commands.plan_figure import memory_figure
    from simdist._src.reports.figures.style import save_figure

    save_figure(memory_figure(planned), folder / "memory")
    columns = {name: [row[name] for row in recorder.steps] for name in planned.split}
    recorder.write(
        planned.ledger,
        {
            "status": "done",
            "name": planned.scenario.name,
            "engine": "plan",
            "workers": workers,
            "steps": planned.steps,
            "final_train_loss": None,
            "final_val_loss": None,
            "loss_unit": planned.scenario.workload.loss_unit,
            "simulated_seconds": planned.times[-1].simulated_seconds,
            **mean_times(columns),
            "wall_seconds": None,
            "bottleneck_bytes_per_step": planned.bottleneck_bytes_per_step,
            "sent_bytes_total": sent,
            "sent_bytes_per_worker_per_step": sent / workers / planned.steps,
            "params_sha256": None,
            "ledger_sha256": planned.ledger.sha256(),
            **planned.bucket_summary,
            "peak_rss_bytes": None,
        },
    )
