"""One run under way: what every way of driving it records, says and sums up."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.communication.ledger import Ledger
from simdist.errors import Diverged, command
from simdist.machine.numerics_fingerprint import OF_MACHINE, arithmetic, told_apart
from simdist.results.io.perfetto import PerfettoTrace
from simdist.results.io.recorder import Recorder, mean_times, params_sha256
from simdist.results.io.step_columns import SPLIT
from simdist.runs.callbacks import NOBODY
from simdist.runs.clock_builders import build_link_traffic
from simdist.runs.observers import Watch
from simdist.tracking.async_logger import NOWHERE

if TYPE_CHECKING:
    import torch

    from simdist.engines.engine import Holder
    from simdist.scenario import Scenario
    from simdist.schedules import Job
    from simdist.timing.step_time import StepPricer


#: called with a run folder when something in it is complete
Publish = Callable[[Path], None]


class Session:
    """One run under way: what has been recorded, and how it is summed up.

    Attributes:
        pricer: says what steps cost, and which plan carries out which collective.
        ledger, trace: filled by whoever drives the workers.
        extra: further entries of ``summary.json``.
        last_saved: gives the step of the last checkpoint; 0: there is none.
        publish: called when something in the run folder is complete: a checkpoint, or all of it.
        shown: gives the run folder's name for people.
        hooks: functions that hear how it goes.
        following: brings all rows, and the summary, to tools in which people watch them.
        stopped: whether one of them wants no further step.
    """

    def __init__(self, scenario: Scenario, job: Job, pricer: StepPricer, recorder: Recorder, progress: Watch) -> None:
        self.scenario = scenario
        self.job = job
        self.pricer = pricer
        self._slow_links = build_link_traffic(scenario, pricer.network)
        self.recorder = recorder
        self.progress = progress
        self.extra: dict[str, Any] = {}
        self.last_saved: Callable[[], int] = lambda: 0
        self.publish: Callable[[], None] = lambda: None
        self.shown: Callable[[Path], str] = str
        self.hooks = NOBODY
        self.following = NOWHERE
        #: whether any step has been run, other than by whom a checkpoint is of
        self.stepped = False
        self._warned_of_the_head = False
        self._began = time.monotonic()
        self.clear()

    def clear(self) -> None:
        """Forget everything recorded: the run starts anew, or again from a checkpoint."""
        self.recorder.refill([], [])
        self.stopped = False
        self.ledger = Ledger(self.scenario.mesh.shape, self.pricer.plans)
        self.trace = PerfettoTrace(self.scenario.workers)
        self._sent = 0

    def refill(self, steps: list[dict[str, Any]], diagnostics: list[dict[str, Any]]) -> None:
        """Take over the rows of a checkpoint; wall time goes on from theirs where more has not passed already."""
        self.recorder.refill(steps, diagnostics)
        if steps:  # under another network workers that differ may have ended none by then
            self._began = min(self._began, time.monotonic() - steps[-1]["wall_seconds"])
            self.progress.show(steps[-1])

    def sent(self, step_bytes: int) -> dict[str, float]:
        """Count what all workers sent in one more step; return the columns of bytes."""
        self._sent += step_bytes
        return {"sent_bytes_total": self._sent, "sent_bytes_per_worker": step_bytes / self.scenario.workers}

    @property
    def wall_seconds(self) -> float:
        """Wall time since the run began."""
        return time.monotonic() - self._began

    def tell(self, news: str) -> None:
        """Show a line of news on stderr."""
        self.progress.tell(news)

    def computing(self, holder: Holder, after_step: int) -> None:
        """Note what computes the steps after one, and warn where bits change by that.

        Raises:
            InputError: instead of the warning, where ``engine.other_arithmetic`` says so.
        """
        refuse = self.scenario.engine.other_arithmetic == "refuse"
        nodes = holder.nodes()
        warnings = self.recorder.computing(nodes, after_step, refuse=refuse)
        kinds = [("the driver", arithmetic()), *((node.name, node.arithmetic) for node in nodes)]
        # never refused: nodes of one kind repeat their own bits, whichever laptop gives the command
        if not warnings and self.scenario.engine.name == "ray" and (apart := told_apart(kinds, OF_MACHINE)):
            warnings = [f"parameters will not be the bits of --engine inline on this machine ({apart})"]
        for news in warnings:
            self.tell(f"warning: {news}")

    def warn_of_the_head(self, ray_address: str | None) -> None:
        """Say once how to go on when a cluster's head is lost: Ray then ends this process, which can say no more."""
        if ray_address in (None, "local") or self._warned_of_the_head:
            return
        self._warned_of_the_head = True
        folder = self.recorder.folder
        shown = self.shown(folder)
        again = command("resume", folder if shown == str(folder) else shown, "--ray-address", str(ray_address))
        self.tell(
            f"if the cluster's head is lost, this command ends with it; `{again}` goes on with a new head (give its "
            "address, if that is another)"
        )

    def add_row(self, step_bytes: int, row: dict[str, Any]) -> None:
        """Note one row of ``steps.parquet`` and end the run if the loss is no longer a number.

        Raises:
            Diverged: naming step and optimizer; not where a user's function ends the run by itself.
        """
        self.stepped = True
        row = {**row, **self.sent(step_bytes), "wall_seconds": self.wall_seconds}
        self.recorder.step(row)
        self.progress.show(row)
        if self.stopped:  # of workers that talk at different times some may have got further meanwhile
            return
        ends, columns = self.hooks.ask(row)
        self.recorder.add_columns(columns)
        self.following.show(self.recorder.steps)
        if ends and row["step"] < self.scenario.steps:
            self.stopped = True
            return
        for kind in ("train_loss", "val_loss"):
            loss = row.get(kind)
            if loss is not None and not math.isfinite(loss):
                raise Diverged(
                    f"{kind} is {loss} at step {row['step']} with optimizer {self.scenario.optimizer.name!r} "
                    f"(lr {self.scenario.optimizer.lr:g}); try a smaller optimizer.lr or a longer lr_schedule.warmup"
                )

    def save(self, status: str, params: dict[str, torch.Tensor] | None, peak_rss: int) -> dict[str, Any]:
        """Write everything recorded so far, the summary last: its presence says that the folder is complete."""
        rows = self.recorder.steps
        measured = [row["val_loss"] for row in rows if row["val_loss"] is not None]
        steps = rows[-1]["step"] if rows else 0
        summary = {
            "status": status,
            "name": self.scenario.name,
            "engine": self.scenario.engine.name,
            "workers": self.scenario.workers,
            "steps": steps,
            "final_train_loss": _number(rows[-1]["train_loss"]) if rows else None,
            "final_train_loss_is": self.scenario.schedule.train_loss_is,
            "final_val_loss": _number(measured[-1]) if measured else None,
            "final_val_loss_is": _of_what(rows, self.scenario.evaluation.of),
            "loss_unit": self.scenario.workload.loss_unit,
            "simulated_seconds": rows[-1]["simulated_seconds"] if rows else 0.0,
            **mean_times({name: [row[name] for row in rows] for name in SPLIT}),
            "wall_seconds": self.wall_seconds,
            "bottleneck_bytes_per_step": self._slow_links.count_per_step(self.ledger.count_transfers(), steps),
            "sent_bytes_total": self._sent,
            "sent_bytes_per_worker_per_step": self._sent / self.scenario.workers / len(rows) if rows else 0.0,
            "params_sha256": params_sha256(params) if params is not None else None,
            "ledger_sha256": self.ledger.sha256(),
            "peak_rss_bytes": peak_rss,
            **self.recorder.arithmetic,
            **self.recorder.revisions,
            **self.extra,
        }
        self.recorder.write(self.ledger, summary, self.trace)
        self.following.end(rows, summary)
        self.publish()
        return summary


def _of_what(rows: Sequence[Mapping[str, Any]], judged: str) -> str:
    """Say which parameters the last validation loss is of; a run may have stopped between two evaluations.

    Args:
        judged: ``evaluation.of``.
    """
    measured = [row["step"] for row in rows if row["val_loss"] is not None]
    if not measured:
        return "not measured"
    last = measured[-1]
    which = "the final evaluated parameters" if last == rows[-1]["step"] else f"the parameters after step {last}"
    if judged == "each":
        which = f"each replica's own parameters after step {last}, the mean of their losses"
    return f"{which}, on the fixed validation set"


def _number(value: float | None) -> float | None:
    """Return a loss as JSON can hold it: null where it is not finite."""
    return value if value is not None and math.isfinite(value) else None
