"""The ``Session`` class, which collects the metrics of a training run in progress and writes its results."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from simdist._src.base.errors import Diverged
from simdist._src.base.machine.numerics_fingerprint import MACHINE_TITLES, describe_mismatches, get_fingerprint
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.engines.engine import BaseEngine
from simdist._src.runs.callbacks import RunCallbacks
from simdist._src.runs.folder import summarize_run
from simdist._src.runs.job_host import JobHost
from simdist._src.runs.observers import RunObserver
from simdist._src.runs.progress import Progress
from simdist._src.runs.resume_hint import format_resume_command
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.storage.recorder import Recorder
from simdist._src.runs.storage.step_columns import DETECTION_COLUMNS, is_metric_column
from simdist._src.runs.timing_builders import build_link_traffic
from simdist._src.runs.tracking.async_logger import NULL_LOGGER
from simdist._src.runs.user_code import list_modified

#: Callback that receives the run folder whenever a checkpoint or the final result has been written.
PublishFn = Callable[[Path], None]


class Session:
    """A training run in progress, which collects each step's metrics, logs messages and writes the results.

    Attributes:
        host: the holder of the model and data.
        step_simulator: computes each step's simulated time, and selects the algorithm for each collective.
        ledger, trace: the table of all collectives and messages with their bytes, and the Perfetto timeline.
        extra: additional entries for ``summary.json``.
        last_saved: returns the step of the last checkpoint, or 0 if there is none.
        is_saved_only_at_url: returns whether the last checkpoint is complete only in remote storage, not locally.
        ray_address: the Ray cluster on which to start the workers, if the run uses Ray.
        hooks: the user's callbacks.
        changes: the overrides with which the run is resumed.
        tracker_logger: forwards the step metrics and the summary to experiment trackers.
        stopped: whether a callback has stopped the run.
    """

    def __init__(
        self,
        host: JobHost,
        simulator: StepSimulator,
        recorder: Recorder,
        progress: RunObserver,
        ray_address: str | None,
        hooks: RunCallbacks,
        changes: Mapping[str, Any],
    ) -> None:
        self.scenario = host.scenario
        self.host = host
        self.step_simulator = simulator
        self._slow_links = build_link_traffic(host.scenario, simulator.network)
        self.recorder = recorder
        self.progress = progress
        self.extra: dict[str, Any] = {}
        self.last_saved: Callable[[], int] = lambda: 0
        self.is_saved_only_at_url: Callable[[], bool] = lambda: False
        self.ray_address = ray_address
        self.hooks = hooks
        self.changes = changes
        self.tracker_logger = NULL_LOGGER
        #: Whether this session has run a step, not counting steps restored from a checkpoint.
        self.has_stepped = False
        #: Whether the workers stream a module, whose unloaded parameters hold NaN.
        self.streams_module = False
        #: Whether the final results are written.
        self.is_complete = False
        #: Whether this run shows its own progress bar, in which case informational messages are logged too.
        self.is_verbose = isinstance(progress, Progress) and progress.visible
        self._warned_of_the_head = False
        self._start_time = time.monotonic()
        self._clear()

    def _clear(self) -> None:
        self.recorder.replace_rows([], [])
        self.stopped = False
        self.ledger = Ledger(self.scenario.mesh.shape, self.step_simulator.plans)
        self.trace = PerfettoTrace(self.scenario.workers)
        self._sent = 0

    @contextmanager
    def rebuild_history(self) -> Iterator[None]:
        """Clear the metrics, communication log and trace for the ``with`` body to refill; roll back on an error."""
        rows = self.recorder.steps, self.recorder.diagnostic_rows
        ledger = self.ledger
        trace = self.trace
        sent = self._sent
        self._clear()
        try:
            yield
        except BaseException:
            self.recorder.replace_rows(*rows)
            self.ledger = ledger
            self.trace = trace
            self._sent = sent
            raise

    def restore_rows(self, steps: list[dict[str, Any]], diagnostics: list[dict[str, Any]]) -> None:
        """Restore a checkpoint's per-step metrics, optimizer diagnostics and elapsed wall-clock time."""
        self.recorder.replace_rows(steps, diagnostics)
        if steps:  # an event-driven run may have no complete step after a network change
            self._start_time = min(self._start_time, time.monotonic() - steps[-1]["wall_seconds"])
            self._show(steps[-1])

    def _show(self, row: Mapping[str, Any]) -> None:
        if isinstance(self.progress, Progress):
            sizes = self.host.outline.sizes
            growth = _get_batch_size(row) / _get_batch_size(self.recorder.steps[0])
            self.progress.set_batch(sizes["global_batch"] * growth, sizes["batch_unit"])
        self.progress.show(row)

    def count_sent_bytes(self, step_bytes: int) -> dict[str, float]:
        """Add ``step_bytes``, the bytes that all workers sent in one step, to the run's total.

        Returns ``{"sent_bytes_total": the new total, "sent_bytes_per_worker": this step's mean per worker}``.
        """
        self._sent += step_bytes
        return {"sent_bytes_total": self._sent, "sent_bytes_per_worker": step_bytes / self.scenario.workers}

    @property
    def wall_seconds(self) -> float:
        """Wall time since the run started, in seconds."""
        return time.monotonic() - self._start_time

    def log(self, news: str) -> None:
        """Show a message to the user through the run's progress display (stderr by default)."""
        self.progress.log(news)

    def record_nodes(self, holder: BaseEngine, after_step: int) -> None:
        """Record in ``environment.json`` the machines on which ``holder`` executes the steps after ``after_step``.

        All machines of a run, past and present, should round floats identically. A mismatch logs a warning, or raises
        InputError if the setting ``engine.other_arithmetic`` is ``refuse``.
        """
        refuse = self.scenario.engine.other_arithmetic == "refuse"
        nodes = holder.nodes()
        warnings = self.recorder.record_nodes(nodes, after_step, refuse=refuse)
        fingerprints = [("the driver", get_fingerprint()), *((node.name, node.arithmetic) for node in nodes)]
        # Only warn about the driver: identical nodes are deterministic regardless of the machine that launches the run.
        if (
            not warnings
            and self.scenario.engine.name == "ray"
            and (differences := describe_mismatches(fingerprints, MACHINE_TITLES))
        ):
            warnings = [
                f"parameters will not be bitwise identical to those of --engine inline on this machine ({differences})"
            ]
        for warning in warnings:
            self.log(f"warning: {warning}")

    def format_resume_command(self, shown: Callable[[Path], str]) -> str:
        """Return the shell command that resumes the run. ``shown`` formats the paths in the command."""
        folder = self.recorder.folder
        return format_resume_command(folder, self.scenario, shown, self.ray_address, self.hooks.track, self.changes)

    def warn_about_head_loss(self) -> None:
        """On a remote Ray cluster, log once how to resume the run should the cluster's head node be lost."""
        if self.ray_address in (None, "local") or self._warned_of_the_head:
            return
        self._warned_of_the_head = True
        command = self.format_resume_command(self.hooks.display_name)
        self.log(
            f"if the cluster's head node is lost, this command exits; `{command}` resumes the run on a new head node "
            "(update the address if it changes)"
        )

    def add_row(self, step_bytes: int, row: dict[str, Any]) -> None:
        """Record a finished step's metrics (``row``) and the bytes that all workers sent, and run the user's callbacks.

        Raises:
            Diverged: if the loss is not finite, unless a callback stops the run at this step.
        """
        if not self.has_stepped:
            self.hooks.on_accepted()
        self.has_stepped = True
        row = {**row, **self.count_sent_bytes(step_bytes), "wall_seconds": self.wall_seconds}
        self.recorder.step(row)
        self._show(row)
        if self.stopped:  # in an event-driven run, some workers may already be past the stop
            return
        stop, columns = self.hooks.call_on_step(row)
        self.recorder.add_columns(columns)
        self.tracker_logger.log_rows(self.recorder.steps)
        if stop and row["step"] < self.scenario.steps:
            self.stopped = True
            return
        for kind in ("train_loss", "val_loss"):
            loss = row.get(kind)
            if loss is not None and not math.isfinite(loss):
                raise Diverged(
                    f"{kind} is {loss} at step {row['step']} with optimizer {self.scenario.optimizer.name!r} "
                    f"(lr {self.scenario.optimizer.lr:g}); try a smaller optimizer.lr or a longer lr_schedule.warmup"
                )

    def save(self, status: str, params_sha256: str | None, peak_rss: int) -> dict[str, Any]:
        """Write all result files to the run folder, and return the contents of ``summary.json``.

        ``status`` is the run's outcome, such as ``"done"``. ``params_sha256`` is the hash of the final parameters,
        if any. ``peak_rss`` is the peak host memory in bytes.
        """
        rows = self.recorder.steps
        measured = [row["val_loss"] for row in rows if row["val_loss"] is not None]
        drifts = [row["replica_drift"] for row in rows if row.get("replica_drift") is not None]
        metrics = {name: x for row in rows for name, x in row.items() if is_metric_column(name) and x is not None}
        epochs_per_step = self.host.outline.epochs_per_step
        seconds = self.wall_seconds
        summary = {
            "status": status,
            **summarize_run(self.scenario, self.recorder, self.ledger, self._slow_links),
            "final_train_loss": _finite_or_none(rows[-1]["train_loss"]) if rows else None,
            "final_train_loss_is": self.scenario.schedule.train_loss_is,
            "final_val_loss": _finite_or_none(measured[-1]) if measured else None,
            "final_val_loss_is": _describe_val_loss(rows, self.scenario.evaluation.of),
            **{f"final_{name}": _finite_or_none(value) for name, value in metrics.items()},
            **self.host.outline.sizes,
            **({} if epochs_per_step is None else {"epochs": _count_batches(rows) * epochs_per_step}),
            "loss_unit": self.scenario.workload.loss_unit,
            **{name: rows[-1][name] for name in DETECTION_COLUMNS if rows and rows[-1].get(name) is not None},
            **({"final_replica_drift": _finite_or_none(drifts[-1])} if drifts else {}),
            **self.scenario.schedule.summarize(self.scenario.mesh.shape, self.scenario.seed),
            **self.host.outline.privacy["mesh_changes" in self.extra],
            "wall_seconds": seconds,
            "wall_throughput": self.host.outline.sizes["global_batch"] * _count_batches(rows) / seconds,
            "sent_bytes_total": self._sent,
            "sent_bytes_per_worker_per_step": self._sent / self.scenario.workers / len(rows) if rows else 0.0,
            "params_sha256": params_sha256,
            "peak_rss_bytes": peak_rss,
            **self.recorder.arithmetic,
            **self.extra,
        }
        if self.has_stepped:
            self.recorder.record_modified(list_modified(self.scenario.to_dict()))
        self.recorder.write(self.ledger, summary, None if self.trace.is_empty else self.trace)
        self.is_complete = status in ("done", "stopped")
        self.tracker_logger.end(rows, summary)
        self.hooks.publish(self.recorder.folder)
        return summary


def _get_batch_size(row: Mapping[str, Any]) -> float:
    """Return the examples of a step if the schedule varies their number, and otherwise 1."""
    return row.get("batch_size") or 1


def _count_batches(rows: Sequence[Mapping[str, Any]]) -> float:
    """Return the examples of the steps in ``rows`` in units of the first step's, since a schedule may enlarge it."""
    sizes = [_get_batch_size(row) for row in rows]
    return math.fsum(sizes) / sizes[0] if sizes else 0.0


def _describe_val_loss(rows: Sequence[Mapping[str, Any]], evaluation_of: str) -> str:
    """Return a caption for the last validation loss in ``rows``, such as "the parameters after step 90, ...".

    ``evaluation_of`` says which weights were evaluated: the replicas' ``"mean"``, ``"each"`` replica's, or ``"both"``.
    """
    measured = [row["step"] for row in rows if row["val_loss"] is not None]
    if not measured:
        return "not measured"
    last = measured[-1]
    which = "the final evaluated parameters" if last == rows[-1]["step"] else f"the parameters after step {last}"
    if evaluation_of == "each":
        which = f"each replica's own parameters after step {last}, the mean of their losses"
    return f"{which}, on the fixed validation set"


def _finite_or_none(value: float | None) -> float | None:
    """Return ``value`` if it is finite, and otherwise None, because JSON has no NaN or infinity."""
    return value if value is not None and math.isfinite(value) else None
