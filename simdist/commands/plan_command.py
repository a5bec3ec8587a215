"""``simdist plan MODEL``: from a model's name to tables and folders of what training it would send, take and need."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist.commands.plan_reduce_dtype import planner, step_seconds, summed_in
from simdist.commands.plan_tables import tables
from simdist.errors import InputError
from simdist.results.io.atomic import aside, folder_aside
from simdist.results.io.output_folder import claimed, kind_of, unusable, vacant
from simdist.results.io.program_file import write_program
from simdist.results.io.recorder import Recorder, mean_times, write_json
from simdist.results.io.step_columns import TIMES
from simdist.runs.estimate.core import Planned
from simdist.runs.estimate.model_scenarios import combinations
from simdist.runs.sweep.naming import value_label
from simdist.scenario import Scenario, Sweep
from simdist.scenario.link_rates import other_rates, unmoved
from simdist.scenario.loading import parse_over, parse_set
from simdist.studies.loading import described
from simdist.studies.settings import StudySettings
from simdist.units import format_rate, format_time


def plan_command(model: str, changes: Sequence[str], over: Sequence[str], out: Path | None) -> dict[str, Any]:
    """Plan every combination of ``--over``, print tables, and return their numbers; ``out`` gets a folder for each.

    Raises:
        InputError: for a model that is not known, a key or value that does not fit, or a method that needs values.
    """
    from rich.console import Console

    points = combinations(_meant(model, bool(over)), parse_set(changes), parse_over(over))
    plan = _planning(points)
    if out is None:
        plans = {name: plan(name) for name in points}
    elif len(points) == 1:
        with claimed(out, "plan") as claim, claim.beginning():
            plans = {name: plan(name) for name in points}
            write(next(iter(plans.values())), out)
    else:
        plans = _planned_into(points, out)
    console = Console()
    console.print(headline(list(plans.values())), highlight=False, markup=False, emoji=False)
    for note in dict.fromkeys(note for one in plans.values() for note in one.notes):
        console.print(f"note: {note}", highlight=False, markup=False)
    labels = [one.scenario.label for one in plans.values()]
    titles = labels if all(labels) and len(set(labels)) == len(labels) else list(plans)
    for table in tables(list(zip(map(str, titles), plans.values(), strict=True)), console.width):
        console.print(table)
    for line in unmoved([(one.scenario, one.step_seconds) for one in plans.values()], step_seconds):
        print(line)
    if out is not None:
        print(f"Plan folder: {out}")
    return {
        "plans": {name: one.to_dict() for name, one in plans.items()},
        "notes": list(dict.fromkeys(note for one in plans.values() for note in one.notes)),
    }


def _meant(model: str, varied: bool) -> str | Scenario | Sweep:
    """Return the methods that a file or folder compares; where ``--over`` says what to compare, the file as it is."""
    if not Path(model).exists():
        return model
    found = described(model)
    whole = found.get("study") or found.get("sweep")
    if whole is None or (varied and "scenario" in found):
        return model
    return whole.untuned if isinstance(whole, StudySettings) else whole


def _planning(points: Mapping[str, Scenario]) -> Callable[[str], Planned]:
    """Return what plans a point by its name, and says which one cannot be planned."""
    plan = planner(points.values())

    def planned(name: str) -> Planned:
        try:
            return plan(points[name])
        except InputError as error:
            if len(points) == 1:
                raise
            raise InputError(f"{name}: {error}") from error

    return planned


def _planned_into(points: Mapping[str, Scenario], out: Path) -> dict[str, Planned]:
    """Plan several points, each into a folder of its own; those that are there already stay as they are.

    Raises:
        InputError: when the folder, or that of a point, holds something else.
    """
    plans: dict[str, Planned] = {}
    plan = _planning(points)

    def tell() -> None:
        write_json(out / "plan.json", {"plans": {name: one.to_dict() for name, one in plans.items()}})

    with claimed(out, "plan", several=True) as claim:
        for name, scenario in points.items():
            _check(out / name, scenario)
        with claim.beginning(), aside(out / "sweep.yaml") as draft:
            tell()
            # says whose folder this is; what was planned stands in the folders inside
            first = next(iter(points.values()))
            draft.write_text(Sweep(name=f"{first.name}-plan", base=first).to_yaml(), encoding="utf-8")
        for name in points:
            plans[name] = plan(name)
            try:
                if vacant(out / name):
                    with folder_aside(out / name) as folder:
                        write(plans[name], folder)
                tell()
            except OSError as error:
                raise unusable(out / name, error) from error
    return plans


def _check(folder: Path, scenario: Scenario) -> None:
    """Raise InputError when a folder holds anything but the plan of a scenario."""
    if vacant(folder):
        return
    file = folder / "scenario.yaml"
    if kind_of(folder) != "plan" or file.read_text(encoding="utf-8") != scenario.to_yaml():
        raise InputError(
            f"--out: got {str(folder)!r}, which holds something else than the plan of this point; expected a new "
            "folder: choose another --out, or delete it"
        )


def write(planned: Planned, folder: Path) -> None:
    """Write a plan as a run folder without values: ``retime`` prices it under other networks.

    ``plan.json`` has all that the tables show. Losses and hashes of parameters are null, ``engine`` is ``plan``.
    """
    folder.mkdir(parents=True, exist_ok=True)
    recorder, sent = Recorder(folder), 0
    recorder.begin(planned.scenario.to_yaml(), {"seed": planned.scenario.seed, "data_sha256": "none (plan)"})
    workers = planned.scenario.workers
    for step, times in enumerate(planned.times, 1):
        sent += times.sent
        sizes = {"sent_bytes_total": sent, "sent_bytes_per_worker": times.sent / workers}
        recorder.step({"step": step, **{name: getattr(times, name) for name in TIMES}, **sizes})
    write_program(folder / "program.json", planned.recording)
    write_json(folder / "plan.json", planned.to_dict())
    from simdist.commands.plan_figure import memory_figure
    from simdist.results.figures.style import save

    save(memory_figure(planned), folder / "memory")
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
            "peak_rss_bytes": None,
        },
    )


def headline(plans: Sequence[Planned]) -> str:
    """Return what all plans share, as far as they do, in a few lines above the tables."""
    facts = [
        ("model", {f"{p.scenario.name} ({p.scenario.workload.name}), {p.parameters:,} parameters" for p in plans}),
        ("batch per worker", {f"{p.counted[0]:,} {p.counted[1]}" for p in plans}),
        ("mesh", {f"{p.scenario.mesh.replicas} replicas x {p.scenario.mesh.shards} shards" for p in plans}),
        ("optimizer", {_settings(p.scenario) for p in plans}),
        ("wire", {_wire(p.scenario) for p in plans}),
        ("gradients", {summed_in(p.scenario) for p in plans}),
        ("network", {_network(p.scenario) for p in plans}),
        ("device", {f"{p.scenario.compute.device}, mfu {p.scenario.compute.mfu:g}" for p in plans}),
        ("overlap", {_overlap(p.scenario) for p in plans}),
        ("steps", {str(p.steps) for p in plans}),
    ]
    lines = [f"{title}: {next(iter(texts)) if len(texts) == 1 else 'see plans'}" for title, texts in facts]
    return "\n".join(lines)


def _settings(scenario: Scenario) -> str:
    given = {key: getattr(scenario.optimizer, key) for key in scenario.optimizer.model_fields_set - {"name", "lr"}}
    return " ".join([scenario.optimizer.name, *(f"{key}={value_label(given[key])}" for key in sorted(given))])


def _wire(scenario: Scenario) -> str:
    given = scenario.wire.model_dump(exclude_none=True)
    compressed = {f"compression.{axis}": getattr(scenario.compression, axis) for axis in ("replicas", "shards")}
    given |= {key: method.name for key, method in compressed.items() if method is not None}
    return ", ".join(f"{key} {value}" for key, value in given.items())


def _overlap(scenario: Scenario) -> str:
    policy, lost = scenario.overlap.policy, scenario.compute.lost_share
    return policy if policy == "none" or not lost else f"{policy}, contention {lost:g}"


def _network(scenario: Scenario) -> str:
    network = scenario.network
    rate, delay = format_rate(network.bandwidth), format_time(network.latency)
    inner = {key: value for key, value in other_rates(network).items() if isinstance(value, float)}
    rate = ", ".join([rate, *(f"{key} {format_rate(value)}" for key, value in inner.items())])
    return ", ".join(filter(None, [network.topology, rate, delay, network.collectives, network.sharing]))
