"""Gradient coding: a parameter server recovers the exact gradient without waiting for stragglers."""

from __future__ import annotations

from typing import ClassVar, Literal

from pydantic import model_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeFloat, NonNegativeInt, PositiveInt, Settings
from simdist._src.extras.catalog.schedules.parameter_server import ServerSchedule
from simdist._src.extras.catalog.schedules.robust.coded_program import CodedProgram
from simdist._src.extras.catalog.schedules.robust.coding_schemes import (
    BurstyModel,
    CodingScheme,
    Multiplexed,
    SelectiveRepeat,
    SingleRound,
)
from simdist._src.extras.catalog.schedules.robust.gradient_codes import (
    CyclicRepetition,
    FractionalRepetition,
    GradientCode,
)
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.schedule import Conflicts, schedules


class SequentialCoding(Settings):
    """Coding across rounds as well as workers, which lowers the load if stragglers come in short bursts.

    A gradient is then due T rounds after it starts, and is applied with that fixed delay.

    Attributes:
        scheme: ``selective_repeat`` (SR-SGC, T = B) or ``multiplexed`` (M-SGC, T = W - 2 + B). The latter needs
            ``accumulate`` to be a multiple of ``B + (W - 1) (stragglers + 1)``.
        burst: B, the longest span of rounds in which one worker may straggle within a window.
        window: W, the number of consecutive rounds that may have ``stragglers`` distinct stragglers. It must exceed B,
            and for ``selective_repeat`` B must divide W - 1.
        patience: mu. A worker is a straggler if it takes more than 1 + mu times as long as the round's fastest.
    """

    scheme: Literal["selective_repeat", "multiplexed"] = "selective_repeat"
    burst: PositiveInt = 1
    window: PositiveInt = 2
    patience: NonNegativeFloat = 0.25

    @model_validator(mode="after")
    def _check_window(self) -> SequentialCoding:
        if self.window <= self.burst:
            raise ValueError(f"got window {self.window} with burst {self.burst}; expected a longer window")
        if self.scheme == "selective_repeat" and (self.window - 1) % self.burst:
            raise ValueError(
                f"got window {self.window} with burst {self.burst}; expected one more than a multiple of burst"
            )
        return self


@schedules.register("gradient_coding")
class GradientCoding(ServerSchedule):
    """Gradient coding: redundant work gives a server the exact gradient despite stragglers (arXiv 1612.03301).

    Replica 0 is the server, and the mesh must have one shard. Each of the other n replicas computes the gradients of
    s + 1 replicas' batches and sends one linear combination of them. The server decodes the mean of all n gradients
    from the first results that determine it, and sends the new parameters, which make the stragglers drop their work.

    Decoding the ``cyclic`` code amplifies rounding and codec errors, more so with many workers, so avoid a lossy
    ``wire.grads``. With the ``fractional`` code, the model is bitwise independent of who straggles.

    Each worker processes a share ``(s + 1) / n`` of a step's data, its load. The ``sequential`` schemes tolerate lambda
    stragglers in any W rounds, each for a span of B rounds. SR-SGC has ``s = ceil(B lambda / (W - 1 + B))``. M-SGC has
    the load ``(lambda + 1) (W - 1 + B) / (n U)`` with ``U = B + (W - 1) (lambda + 1)``, and needs ``accumulate`` to be
    a multiple of U, or of W - 1 if lambda = n. M-SGC alone cannot tolerate a worker that is always slow.

    Bytes: Per step, one model to each worker and one back from each that finishes, or ``W - 1 + B`` under M-SGC.

    Deviations: These details are our choices:

    - The sequential paper trains several models in turn. simdist trains one, so each gradient is exact for parameters
      that are T steps old (see ``sequential.scheme``). This can call for a lower learning rate.
    - A sequential round waits for all workers until ``1 + patience`` times the fastest one's duration, and then only
      until the scheme tolerates those still missing.
    - Stragglers drop their work at the next FSDP unit, and send nothing for it.
    - Buffers come from the first worker's batch, as under DDP, and count as traffic.

    Checked against: A plain loop, every set of survivors of small codes, and assignments recorded from
    mamaj/Sequential-Gradient-Coding (``tests/extras/catalog/schedules/test_gradient_coding.py``).

    Attributes:
        code: ``cyclic`` repetition needs any n - s results. ``fractional`` repetition needs one from each group of
            s + 1 workers and does not amplify rounding errors, but s + 1 must divide n.
        stragglers: s, the number of stragglers to tolerate in a round. With ``sequential``, it is lambda, the number
            in a window, and s follows from it.
        sequential: sequential gradient coding (Krishnan et al., ICLR 2023). Null codes each round separately.
    """

    name: str = "gradient_coding"
    code: Literal["cyclic", "fractional"] = "cyclic"
    stragglers: NonNegativeInt = 1
    sequential: SequentialCoding | None = None

    straggles_by_step: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = dict.fromkeys(
        ("attack", "clip_grad_scope", "closure", "gradient_rule", "privacy"),
        "decodes only the sum of unaltered gradients",
    )
    train_loss_is: ClassVar[str] = "mean over the last step's batches, at the parameters of that step's gradient"

    def list_conflicts(self) -> Conflicts:
        remedy = f"mesh.replicas={self.stragglers + 2}"
        return {**super().list_conflicts(), "one_replica": ("uses replica 0 as its server", remedy)}

    def count_batch_workers(self, job: Job) -> int:
        return job.mesh.replicas - 1

    def build_scheme(self, workers: int) -> CodingScheme:
        """Return the assignment of work to ``workers`` training workers; raise InputError if there is none."""
        if self.sequential is None:
            return SingleRound(self._build_code(workers, self.stragglers))
        if self.stragglers > workers:
            raise InputError(
                f"schedule.stragglers: got {self.stragglers} for {workers} workers besides the server; expected at "
                f"most {workers}"
            )
        model = BurstyModel(self.sequential.burst, self.sequential.window, self.stragglers)
        if self.sequential.scheme == "multiplexed":
            return Multiplexed(workers, model, self._build_code)
        return SelectiveRepeat(workers, model, self._build_code)

    def _build_code(self, workers: int, stragglers: int) -> GradientCode:
        got = f"schedule.stragglers: got {self.stragglers} for {workers} workers besides the server"
        if stragglers >= workers:
            raise InputError(f"{got}; expected at most {workers - 1}")
        if self.code == "cyclic":
            return CyclicRepetition(workers, stragglers)
        if workers % (stragglers + 1):
            raise InputError(
                f"{got}, which cannot form the fractional code's groups of {stragglers + 1}; expected groups that "
                "divide the workers, or schedule.code 'cyclic'"
            )
        return FractionalRepetition(workers, stragglers)

    def program(self, job: Job) -> CodedProgram:
        """Build the worker program.

        Raises:
            InputError: If the mesh, the batch or the model does not fit the code.
        """
        scheme = self.build_scheme(job.mesh.replicas - 1)
        if job.accumulate % scheme.size:
            raise InputError(
                f"accumulate: got {job.accumulate}, but these settings divide each worker's batch into {scheme.size} "
                f"shares; expected a multiple of {scheme.size}, with a smaller workload.batch if needed"
            )
        patience = None if self.sequential is None else self.sequential.patience
        return CodedProgram(self.averages("shards", job), scheme, job.mesh.replicas - 1, patience)
