"""Run folders whose bytes and times come from a plan, and whose losses were measured elsewhere."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.base.machine.limits import IMPORTED_STEP_LIMIT
from simdist._src.base.settings.units import format_size
from simdist._src.extras.loss_logs.curves import BatchMismatchError, LossCurve, read_loss_curve
from simdist._src.extras.planner.core import RunEstimate, build_meta_task, count_global_batch
from simdist._src.extras.planner.memory import SAFETY_MARGIN
from simdist._src.extras.planner.step_patterns import list_custom_methods
from simdist._src.extras.planner.whole_run import plan_whole_run
from simdist._src.models.workload import Task
from simdist._src.runs.loss_columns import spread_losses, summarize_losses
from simdist._src.runs.retime.replay_result import ReplayResult
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.assumed_values import list_assumption_notes
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.operation_log import write_program
from simdist._src.runs.storage.output_folder import claim_folder, create_unique_folder
from simdist._src.runs.storage.recorder import Recorder, write_diagnostics, write_json
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.retimed_tables import write_step_columns
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.taken_buckets import select_buckets


@dataclass(frozen=True, eq=False)
class ImportedRun:
    """A plan over all steps of a loss curve.

    Attributes:
        scenario: the planned scenario, whose ``steps`` is the length of the run.
        recorded: the estimate of the few steps that the whole run repeats.
        losses: the loss columns of ``steps.parquet``, each of shape [steps], with NaN where nothing was logged.
        summary: the contents of ``summary.json``.
    """

    scenario: Scenario
    recorded: RunEstimate
    times: ReplayResult
    losses: Mapping[str, Column]
    summary: Mapping[str, Any]

    def to_dict(self) -> dict[str, Any]:
        """Return the contents of ``plan.json``."""
        return {
            **{key: self.summary[key] for key in ("name", "workers", "steps", "simulated_seconds", "imported_losses")},
            "schedule": self.scenario.schedule.name,
            "parameters": self.recorded.parameters,
            "samples_per_worker": self.recorded.samples,
            "step_seconds": self.summary["simulated_seconds"] / self.summary["steps"],
            "bottleneck_bytes_per_step": self.summary["bottleneck_bytes_per_step"],
            "sent_bytes_per_worker": self.summary["sent_bytes_per_worker_per_step"],
            **select_buckets(self.summary),
            "memory": self.recorded.memory.to_dict(),
        }

    def write(self, folder: Path) -> None:
        """Save the run folder."""
        folder.mkdir(exist_ok=True)
        environment = {"seed": self.scenario.seed, "imported_losses": self.summary["imported_losses"]}
        Recorder(folder).begin(self.scenario.to_yaml(), environment)
        write_json(folder / "plan.json", self.to_dict())
        write_program(folder / "program.json", self.recorded.recording)
        write_step_columns(folder / "steps.parquet", {**self.losses, **self.times.columns})
        write_diagnostics(folder / "diagnostics.parquet", [])
        self.times.table.write(folder / "ledger.parquet", *self.times.times)
        if self.times.trace is not None:
            self.times.trace.write(folder / "trace.json")
        write_json(folder / "summary.json", self.summary)


@disable_full_gc()
def import_run(scenario: Scenario) -> ImportedRun:
    """Read the curve that ``scenario.losses`` names, and plan the bytes and time of all its steps.

    Raises:
        InputError: if the curve cannot be read or contradicts the batch size, or the scenario cannot be planned.
    """
    assert scenario.losses is not None
    if not scenario.schedule.timeless:
        raise InputError(
            f"schedule.name: got {scenario.schedule.name!r}, whose values depend on timing, so imported losses hold "
            "only on the network where they were measured; expected a schedule such as 'every_step' or 'diloco'"
        )
    task = build_meta_task(override(scenario, {"steps": 1}))
    curve = _read_curve(scenario, task)
    last = max(max(curve.train, default=0), max(curve.validation, default=0))
    steps = scenario.losses.steps or last
    IMPORTED_STEP_LIMIT.check(steps, f"{curve.name} at {describe_batch(scenario, task.counted)}")
    losses = {"train_loss": spread_losses(curve.train, steps), "val_loss": spread_losses(curve.validation, steps)}
    if all(np.isnan(column).all() for column in losses.values()):
        raise InputError(f"steps: got {steps:,}, before the first loss in {curve.name}; expected up to {last:,}")
    scenario = override(scenario, {"steps": steps})
    recorded, repeated = plan_whole_run(scenario, task)
    times, repetition = repeated.replay(scenario, traced=True), repeated.repetition
    notes = [*curve.notes, *_list_limits(scenario, recorded, repetition)]
    if steps != last:
        notes.append(f"the run has {steps:,} steps, but the losses in {curve.name} end at step {last:,}")
    summary = {
        "name": scenario.name,
        "engine": "plan",
        "workers": scenario.workers,
        "steps": steps,
        **summarize_losses(losses, curve.name),
        "loss_unit": scenario.workload.loss_unit,
        **times.summarize(),
        **dict.fromkeys(("wall_seconds", "params_sha256", "peak_rss_bytes")),
        "parameters": recorded.parameters,
        "global_batch": recorded.global_batch,
        "batch_unit": recorded.counted[1],
        "imported_losses": curve.describe_source(),
        "repetition": repetition._asdict(),
        "notes": notes,
    }
    return ImportedRun(scenario, recorded, times, losses, summary)


def describe_batch(scenario: Scenario, micro_batch: tuple[int, str]) -> str:
    """Describe the global batch by its factors, given the size and unit of one worker's micro-batch."""
    size, unit = micro_batch
    total = count_global_batch(scenario, size)
    workers = total // size // scenario.accumulate
    return f"{total:,} {unit} per step ({workers:,} workers x {size:,} {unit} x accumulate {scenario.accumulate})"


def _read_curve(scenario: Scenario, task: Task) -> LossCurve:
    assert scenario.losses is not None
    batch = count_global_batch(scenario, task.counted[0])
    sequences = getattr(scenario.workload, "batch", None)
    samples = count_global_batch(scenario, sequences) if isinstance(sequences, int) else None
    options = scenario.losses.model_dump(exclude={"file", "steps"})
    options |= {"samples_per_step": samples, "accumulate": scenario.accumulate}
    try:
        return read_loss_curve(scenario.losses.file, batch, round_steps=_count_round_steps(scenario), **options)
    except BatchMismatchError as error:
        accumulate, left = divmod(round(error.tokens_per_step) * scenario.accumulate, batch)
        advice = f"--set accumulate={accumulate}" if accumulate and not left else "workload.batch and workload.context"
        raise InputError(
            f"{error}. The plan has {describe_batch(scenario, task.counted)}; match the curve with {advice}"
        ) from error


def _count_round_steps(scenario: Scenario) -> int | None:
    """Return the steps between the replicas' synchronizations, or None if the schedule has no such setting."""
    every = getattr(scenario.schedule, "every", None if scenario.schedule.differs else 1)
    return every if isinstance(every, int) else None


def _list_limits(scenario: Scenario, recorded: RunEstimate, repetition: Repetition) -> list[str]:
    """Return the caveats on a plan that a report must repeat."""
    notes, memory = [], recorded.memory
    if memory.device is not None and SAFETY_MARGIN * memory.reserved() > memory.device:
        notes.append(f"needs {format_size(memory.reserved())} of memory per worker: {memory.verdict}")
    if repetition.added_steps and (
        custom := dict.fromkeys(type(method).__name__ for method in list_custom_methods(scenario))
    ):
        notes.append(
            f"only {recorded.steps:,} steps of {' and '.join(custom)} were traced; if later steps send other messages, "
            "declare the class's step pattern (docs/loss_curves.md)"
        )
    return notes + list_assumption_notes(scenario)


def write_imported_runs(points: Mapping[str, Scenario], out: Path | None) -> tuple[Path, dict[str, ImportedRun]]:
    """Join each scenario's plan with its loss curve, and return the output folder and the runs by name.

    Args:
        out: a new folder, by default under ``runs``. Several runs get a subfolder each.

    Raises:
        InputError: if a scenario has no curve or cannot be imported, or ``out`` is in use. Nothing is left in ``out``.
    """
    if missing := [name for name, scenario in points.items() if scenario.losses is None]:
        raise InputError(f"losses: got none for {', '.join(missing)}; expected a file for every method, or for none")
    first, runs = next(iter(points.values())), {}
    folder = out or create_unique_folder(Path("runs") / first.name)
    with claim_folder(folder, "plan", made=out is None) as claim, claim.initializing():
        for name, scenario in points.items():
            try:
                runs[name] = import_run(scenario)
            except InputError as error:
                if len(points) == 1:
                    raise
                raise InputError(f"{name}: {error}") from error
        for name, run in runs.items():
            run.write(folder / name if len(runs) > 1 else folder)
        if len(runs) > 1:
            (folder / "sweep.yaml").write_text(_build_sweep(points).to_yaml(), encoding="utf-8")
            write_json(folder / "plan.json", {"plans": {name: run.to_dict() for name, run in runs.items()}})
    return folder, runs


def _build_sweep(points: Mapping[str, Scenario]) -> Sweep:
    """Return a sweep with one method for each scenario, which orders a report and from which they can be replanned."""
    first, labels = next(iter(points.values())), [scenario.label for scenario in points.values()]
    methods = {
        scenario.label if scenario.label and labels.count(scenario.label) == 1 else f"{index} {name[-50:]}": {
            key: value for key, value in scenario if value != getattr(first, key) and key not in ("label", "steps")
        }
        for index, (name, scenario) in enumerate(points.items(), 1)
    }
    return Sweep(name=first.name, base=first, methods=methods)
