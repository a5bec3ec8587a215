"""``simdist measure SCENARIO``: print each method's predicted step beside that of its real job."""

from __future__ import annotations

import io
import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import redirect_stderr
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from simdist._src.base.files.import_trust import block_bundled_imports
from simdist._src.base.machine.terminal import wrap
from simdist._src.base.settings.units import format_digits, format_size, format_time
from simdist._src.extras.measurement.methods import Window
from simdist._src.extras.measurement.runner import measure
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.studies.loading import load_definitions
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.frontend.commands.calibrate_command import build_table
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.loading import extend_sweep, load, parse_set
from simdist._src.runs.sweep.runner import expand_sweep

#: Relative differences that get a note: between the losses, and between the slowest and the fastest period.
_LOSS_TOLERANCE = 0.01
_NOISY_SPREAD = 0.25


def load_methods(path: str, changes: Sequence[str], model: str | None, trust: bool) -> dict[str, Scenario]:
    """Return the methods of a file's study or sweep, or its scenario. ``model`` replaces the workload as in a plan."""
    with block_bundled_imports(Path(path), trusted=trust):
        definitions = load_definitions(path)
        found = definitions.get("study") or definitions.get("sweep") or load(path, prefer="sweep")
        sweep = found.untuned if isinstance(found, StudySettings) else found
        sweep = Sweep(base=sweep) if isinstance(sweep, Scenario) else sweep
        sweep = sweep.model_copy(update={"over": {key: x for key, x in sweep.over.items() if key != "seed"}})
        if model:
            with redirect_stderr(io.StringIO()):  # its notice names the options of a plan
                points = build_plan_points(sweep, parse_set(changes) | {"workload": model}, {}, None)
        else:
            points = {point.name: point.scenario for point in expand_sweep(extend_sweep(sweep, parse_set(changes), {}))}
    labeled = {scenario.label or scenario.optimizer.name: scenario for scenario in points.values()}
    return labeled if len(labeled) == len(points) else points


def measure_command(
    path: str,
    changes: Sequence[str],
    out: Path | None,
    periods: int,
    model: str | None,
    *,
    profile_only: bool,
    trust: bool,
) -> dict[str, Any] | None:
    """Measure and print the methods, and return the result as plain data; None on torchrun's other ranks."""
    result = measure(partial(load_methods, path, changes, model, trust), out, periods, profile_only=profile_only)
    if result is None:
        return None
    methods = result["methods"]
    if profile_only:
        rows = [[label, *map(_format_seconds, entry["profile"].values())] for label, entry in methods.items()]
        Console().print(build_table(["method", "forward", "backward", "optimizer"], rows))
    else:
        rows = [row for label, entry in methods.items() for row in _list_rows(label, entry)]
        Console().print(build_table(["method", "", "predicted", "measured", "error"], rows))
        print(wrap(_describe_job(result)))
        for note in result.get("links", {}).get("notes", ()):
            print(wrap(f"note: {note}", "  "))
        labels = defaultdict(list)
        for label, entry in methods.items():
            for note in _list_notes(entry):
                labels[note].append(label)
        for note, noted in labels.items():
            print(wrap(f"note: {note}" if len(noted) == len(methods) else f"note ({', '.join(noted)}): {note}", "  "))
    print(f"Pass --network {shlex.quote(result['file'])} to retime, report or plan, or attach it to a bug report.")
    return result


def _format_seconds(seconds: float) -> str:
    return format_time(float(f"{seconds:.3g}"))


def _list_rows(label: str, entry: Mapping[str, Any]) -> Iterator[list[str]]:
    sides = (entry["predicted"], entry["measured"])
    quantities: list[tuple[str, list[Any], Any]] = [
        ("step time", [side["step_seconds"] for side in sides], _format_seconds),
        (
            f"loss in step {len(sides[0]['losses'])}",
            [side["losses"][-1] for side in sides],
            partial(format_digits, digits=5),
        ),
        ("payload per step", [side["step_bytes"] for side in sides], lambda size: format_size(size, 4)),
    ]
    for index, (title, (predicted, measured), show) in enumerate(quantities):
        error = f"{round(predicted / measured - 1, 3) + 0:+.1%}" if measured else ""
        yield ["" if index else label, title, show(predicted), "-" if measured is None else show(measured), error]
    if headers := entry["measured"].get("header_bytes"):
        yield ["", "headers per step", "-", format_size(Window(**entry["window"]).summarize(headers), 3), ""]


def _describe_job(result: Mapping[str, Any]) -> str:
    text = "Ranks: {ranks} ({device}, {backend}). Hosts: {hosts}.".format_map(result["job"])
    if "links" not in result:
        return text
    rates = (f"{key} {result['network'][key]}" for key in result["links"]["keys"])
    return f"{text} Fitted links: {', '.join(rates)}, with a median error of {result['links']['median_error']:.0%}."


def _list_notes(entry: Mapping[str, Any]) -> Iterator[str]:
    if not entry["loss_error"] <= _LOSS_TOLERANCE:
        yield f"the losses differ by up to {entry['loss_error']:.1%}, so the job may not train as the scenario does"
    periods = Window(**entry["window"]).average_periods(entry["measured"]["seconds"])
    if max(periods) > (1 + _NOISY_SPREAD) * min(periods):
        spread = f"{_format_seconds(min(periods))} to {_format_seconds(max(periods))}"
        yield f"the measured step varies from {spread}; use an idle machine, or more --periods for a surer median"
    if entry["ranks_per_core"] > 1:
        yield f"the profile includes that {entry['ranks_per_core']:.3g} ranks share a core; --profile-only does not"
        yield "on shared cores, a prediction is less accurate; a mesh with a core per rank is a fair test"
    if entry["overrides"]:
        overrides = " and ".join(f"{key}={value}" for key, value in entry["overrides"].items())
        yield f"the prediction uses {overrides}, to send when the job does"
    yield from (f"the job differs in {note}" for note in entry["notes"])
