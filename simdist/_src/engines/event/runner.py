"""The coroutine of one asynchronous worker, with the history from which a checkpoint reconstructs it."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict, dataclass
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.compute_types import PassOperators
from simdist._src.base.errors import ProgramError, SimdistError, trap_exit
from simdist._src.clock.communication.event_log import StepMetrics
from simdist._src.engines.codec_selection import format_request
from simdist._src.engines.event.checkpoint_state import SavedWorker
from simdist._src.engines.forward_backward import BackwardResult
from simdist._src.engines.step_metrics import to_python_scalar
from simdist._src.worker.program import Worker
from simdist._src.worker.program.offers import StepCall, StepResult
from simdist._src.worker.program.program import Program
from simdist._src.worker.program.requests import Compute, Offer, Wave
from simdist._src.worker.program.state_serialization import CPU, copy_containers, from_plain, iter_tensors, to_plain
from simdist._src.worker.program.transfer_labels import Label
from simdist._src.worker.program.worker_ops import EagerGradients

#: Returns the answer to an offer, or None to decline it.
OfferHandler = Callable[[Any], "tuple[Any] | None"]


@dataclass(frozen=True)
class ProgramSpec:
    """The program that asynchronous workers run, with the run's length and whether timing may affect results.

    Attributes:
        program: The program of every worker.
        steps: Total number of steps in the run.
        timeless: Whether results must be independent of simulated time.
        device: The device on which the workers compute.
        stacked: Whether to compute the gradients of several workers in one pass.
        chunk: Number of workers in such a pass, or None to derive it from a memory budget.
    """

    program: Program
    steps: int
    timeless: bool
    device: torch.device = CPU
    stacked: bool = False
    chunk: int | None = None


class WorkerRunner:
    """A worker's coroutine, its state after the last completed step, and the results received since.

    Replaying these results from that state reconstructs the coroutine exactly.

    Args:
        handle_offer: Answers the offers of ``program.start``.

    Attributes:
        wave: The requests that the worker waits for.
        offer: The offer that it waits for instead, if any.
        sent: Number of messages that it has sent.
        last: The step after which it ends, even if its program has more.
        params: The final full parameters, if this worker provides them.
    """

    def __init__(self, script: ProgramSpec, worker: Worker, handle_offer: OfferHandler = lambda offer: None) -> None:
        assert worker.index is not None
        self.script = script
        self.worker = worker
        self.index = worker.index
        self.state: Any = _initial_state(script.program, worker, handle_offer)
        self._versions: list[int] = []
        self._step = 0
        self._since: list[tuple[Any, ...]] = []
        self._gradients: list[BackwardResult | StepResult | None] = []
        self.sent = 0
        self.reports: list[StepMetrics] = []
        self.wave: Wave = ()
        self.offer: Offer | None = None
        self.params: dict[str, Tensor] | None = None
        self.last = math.inf
        self.ended = self._started = False
        self.coroutine = self._run()

    async def _run(self) -> None:
        program = self.script.program
        steps = self.script.steps
        self._started = True
        while self._step < self.last and not program.over(self.worker, self.state, self._step, steps):
            # A checkpoint can be taken mid-step and needs the unmodified state from before the step.
            self._versions = [x._version for x in iter_tensors(self.state)]
            self.state, report = await program.step(self.worker, copy_containers(self.state), self._step + 1)
            self._versions = []
            self._since = []
            self._gradients = []
            self._step += 1
            self.reports.append((self._step, {key: to_python_scalar(value) for key, value in report.items()}))
        self.params = await program.parameters(self.worker, self.state)

    def advance(self, answers: tuple[Any, ...] | None) -> None:
        """Start the coroutine, or resume it with the results of its requests, until it suspends or finishes."""
        if self._started and answers is not None:
            self._since.append(answers)
        self.send(answers if self._started else None)

    def answer_gradients(self, result: BackwardResult | StepResult | None) -> None:
        """Resume the coroutine with the gradients that it offered, or with None to let it compute them itself."""
        if result is not None or not isinstance(self.offer, StepCall):  # a declined step goes on to offer its pass
            self._gradients.append(result)
        if isinstance(result, BackwardResult):
            # The program clears the dict of gradients once it has packed them.
            self.send((EagerGradients(dict(result.gradients), result.loss, result.buffers),))
        else:
            self.send(result and (result,))

    def send(self, answer: tuple[Any, ...] | None) -> None:
        """Resume the coroutine without recording ``answer`` for checkpoints."""
        try:
            issued = self.coroutine.send(answer)
        except StopIteration:
            issued = ()
            self.ended = True
        except SimdistError:
            raise
        except Exception as error:  # User programs can raise anything.
            raise wrap_worker_error(self.index, error) from error
        except BaseException:  # Entering the context on every resumption would cost more than most resumptions.
            with trap_exit(ProgramError):
                raise
        self.wave, self.offer = ((), issued) if isinstance(issued, Offer) else (issued, None)

    def take_reports(self) -> tuple[StepMetrics, ...]:
        """Return and clear the reports of the steps completed since the last call."""
        reports = tuple(self.reports)
        self.reports = []
        return reports

    def save(self) -> SavedWorker:
        """Return the worker's checkpoint state.

        Raises:
            ProgramError: If the current step modified the state in place, or the state is not plain data.
        """
        if any(x._version != version for x, version in zip(iter_tensors(self.state), self._versions, strict=False)):
            raise ProgramError("a step modified its state in place; expected new tensors: write x + y, not x += y")
        gradients = [_save_result(result) for result in self._gradients]
        state = to_plain(self.state)
        offering = self.offer is not None
        return SavedWorker(self.index, self._step, state, self._since, self.sent, gradients, offering)

    def restore(self, saved: SavedWorker, replay: bool = True) -> None:
        """Restore a saved worker after its last completed step and, if ``replay``, repeat what it had done since."""
        self.state = from_plain(self.state, saved.state)
        self._step = saved.step
        gradients = list(reversed(saved.gradients))
        for number, answers in enumerate((None, *saved.since) if replay else ()):
            self.advance(answers)
            while self.offer is not None and (gradients or not saved.offering or number < len(saved.since)):
                # The rounding of batched gradients depends on the batch, so they cannot be computed again.
                self.answer_gradients(_pop_result(gradients, self.offer))
        self.sent = saved.sent
        self.worker.observations.clear()


def _save_result(result: BackwardResult | StepResult | None) -> Any:
    if not isinstance(result, StepResult):
        return result and to_plain(result)
    waves = [list(map(_save_compute, wave)) for wave in result.waves]
    return {"state": to_plain(result.state), "report": result.report, "waves": waves}


def _pop_result(saved: list[Any], offer: Offer) -> BackwardResult | StepResult | None:
    """Take the answer to ``offer`` from the end of ``saved``, which has no entry for a declined step."""
    if not isinstance(offer, StepCall):
        return BackwardResult(**result) if saved and (result := saved.pop()) else None
    if not (saved and saved[-1] and "waves" in saved[-1]):
        return None
    result = saved.pop()
    waves = [tuple(map(_restore_compute, wave)) for wave in result["waves"]]
    return StepResult(from_plain(offer.state, result["state"]), result["report"], waves)


def _save_compute(request: Any) -> dict[str, Any]:
    fields = asdict(request)
    del fields["label"]["options"], fields["label"]["scope"]  # neither applies to a replica that trains alone
    return {**fields, "operators": fields["operators"] and tuple(fields["operators"])}


def _restore_compute(fields: dict[str, Any]) -> Compute:
    operators = fields.get("operators")
    return Compute(
        **{**fields, "label": Label(**fields["label"]), "operators": operators and PassOperators(*operators)}
    )


def wrap_worker_error(worker: int, error: Exception) -> ProgramError:
    """Return the error to raise for an exception in a worker's code."""
    text = str(error).strip().partition("\n")[0]
    return ProgramError(f"worker {worker} raised {type(error).__name__}: {text}")


def _initial_state(program: Program, worker: Worker, handle_offer: OfferHandler) -> Any:
    """Run ``program.start``, which must not issue requests, and return the worker's initial state."""
    coroutine = program.start(worker)
    try:
        with closing(coroutine), trap_exit(ProgramError):
            wave = coroutine.send(None)
            while isinstance(wave, Offer):
                wave = coroutine.send(handle_offer(wave))
    except StopIteration as stop:
        return stop.value
    raise ProgramError(
        f"a program's start() requested {'; '.join(map(format_request, wave))}, which a non-uniform schedule does not "
        "allow; expected the first request in step 1"
    )
