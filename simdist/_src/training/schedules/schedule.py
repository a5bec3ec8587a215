"""Base class and registry for schedules, which define a worker's outermost training loop."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias

from pydantic import field_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings, check_own_name
from simdist._src.base.settings.registry import Registry
from simdist._src.worker.program.step_pattern import StepPattern

if TYPE_CHECKING:
    from simdist._src.training.parallelism.job import Job
    from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn
    from simdist._src.worker.program import MeshShape
    from simdist._src.worker.program.program import Program

#: Maps names in ``simdist._src.runs.scenario.combinations.FEATURES`` to what a schedule does that rules them out, as a
#: clause after "which". A pair adds the ``KEY=VALUE`` to advise, if it is not to give up the feature.
Conflicts: TypeAlias = Mapping[str, str | tuple[str, str]]
_NO_MEMBERSHIP = (
    "got events with a schedule that needs all of its replicas throughout the run; expected "
    "schedule.membership=null, or a schedule whose rounds any set of replicas can finish, such as diloco or modest"
)


class Schedule(Settings, ABC):
    """Base class for schedules: the settings of a worker's outermost training loop.

    Two flags determine which features a run supports: ``uniform`` (all workers issue the same operations) and
    ``timeless`` (results do not depend on simulated time). Retiming re-simulates a run under another network.

    ===================== ============= ============== ============================
    Feature               uniform       timeless only  neither
    ===================== ============= ============== ============================
    Execution order       lockstep      any            by simulated time
    Stacked engine        yes           gradients only no
    Dry-run estimate      one worker    every worker   no
    Overlap profiles      yes           yes            no
    Retiming              yes           yes            no (results would change)
    Checkpoint and resume yes           yes            yes, with the same network
    ===================== ============= ============== ============================
    """

    name: str

    #: Whether all workers issue the same requests in the same order.
    uniform: ClassVar[bool] = True
    #: Whether results are independent of simulated time. Every receive must then specify its source and tag.
    timeless: ClassVar[bool] = True
    #: If not timeless: whether straggler models count the steps in which a worker trains, not each computation.
    straggles_by_step: ClassVar[bool] = False
    #: False if the program keeps state outside its state value. It then gets no checkpoints and restarts from step 1.
    resumable: ClassVar[bool] = True

    #: Whether gradients are averaged over mesh axes, so that gradient compression can be applied.
    compresses: ClassVar[bool] = False
    #: Optional training features that the schedule supports: scenario keys, and ``buffers`` for mutable model buffers.
    #: ``ema`` also stands for ``evaluation.swa``.
    trains: ClassVar[frozenset[str]] = frozenset()
    #: Features that the schedule rejects. A subclass adds to those of its bases, and lifts one through ``trains``.
    conflicts: ClassVar[Conflicts] = {}

    #: Whether the program can train one stage of a pipeline (``mesh.stages``). It must then train only through
    #: ``Replica.train``, once per step on every stage of a replica, and evaluate only through ``Replica``.
    supports_stages: ClassVar[bool] = False
    #: Whether a run's first steps equal a longer run's, so that studies share them. A subclass must set it again.
    ignores_total_steps: ClassVar[bool] = True

    #: Whether the start-up and ending of its step pattern only fill and drain transfers in flight. A plan then reports
    #: no start-up for them.
    drains: ClassVar[bool] = False
    #: Whether its bytes per example depend on tensor values. :meth:`review_plan` then says what a plan assumes.
    adapts_costs: ClassVar[bool] = False

    #: Whether replicas have their own parameters between synchronizations, so that each can be evaluated separately.
    differs: ClassVar[bool] = False
    #: Whether losses depend only on the global batch, however it is divided among replicas and micro-batches.
    averages_exactly: ClassVar[bool] = False
    #: Number of leading replicas that are parameter servers, and thus get no share of partitioned data.
    server_replicas: ClassVar[int] = 0

    #: Whether a worker uses training data only through at most one gradient per step: that of ``Replica.train`` with
    #: the step's number, on its own data or as :meth:`count_shard_steps` says. ``privacy`` needs it for an epsilon.
    samples_once: ClassVar[bool] = False

    #: Whether replicas exchange parameter changes under the purpose ``outer_sync``, to which ``wire.outer`` applies.
    sends_changes: ClassVar[bool] = False
    #: Whether workers exchange activations even without ``mesh.stages``, so that ``wire.activations`` applies.
    sends_activations: ClassVar[bool] = False
    #: Whether the rounding errors of a lossy ``wire.params`` accumulate, so that the method no longer converges.
    needs_lossless_params: ClassVar[bool] = False

    #: Description of the last step's ``train_loss``, for ``summary.json`` and the final table.
    train_loss_is: ClassVar[str] = "mean over all workers of the last step's batches, before that step's update"

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        return check_own_name(cls, name)

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        super().__pydantic_init_subclass__(**kwargs)
        if rejected := frozenset(cls.trains).intersection(vars(cls).get("conflicts", ())):
            cls.trains = cls.trains - rejected
        # ``former`` explains a key that the class lacks, and accepts it as null.
        cls.former = {key: message for key, message in cls.former.items() if key != "membership"}
        if "membership" not in cls.model_fields:
            cls.former = {**cls.former, "membership": _NO_MEMBERSHIP}
        if cls.uniform and not cls.timeless:
            raise InputError(
                f"{cls.__name__}: got timeless = False with uniform = True; expected uniform = False as well, because "
                "workers that react to arrival order do not all issue the same requests"
            )

    @property
    def cycle(self) -> int:
        """Number of steps after which the communication pattern repeats, and thus the number a dry run must cover."""
        return 1

    @property
    def sends_models(self) -> bool:
        """Whether replicas send each other parameters, so that ``wire.params`` applies even without shards."""
        return not self.compresses

    def list_conflicts(self) -> Conflicts:
        """Return the ``conflicts`` of the class and its bases. Override it to add those that depend on settings."""
        declared = (vars(base).get("conflicts", {}) for base in reversed(type(self).__mro__))
        return {name: reason for each in declared for name, reason in each.items() if name not in self.trains}

    def cycle_on(self, mesh: MeshShape) -> int:
        """Return the period of the communication pattern in steps on ``mesh``, including any rotation of peers."""
        return self.cycle

    def count_planned_steps(self, mesh: MeshShape, micro_batches: int) -> int:
        """Return how many steps a plan covers unless ``steps`` is given; by default, one period."""
        return self.cycle_on(mesh)

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        """Return which steps of a run of ``steps`` issue the same operations, so that a plan can be extended to it."""
        return StepPattern(self.cycle_on(mesh))

    def explain_fixed_steps(self) -> str:
        """Return why a run cannot be resumed with another ``steps``, or "" if it can."""
        return "" if self.timeless else "values depend on arrival order, which changes as workers are told to stop"

    def differs_if_last(self, job: Job, step: int) -> bool:
        """Return whether ``step`` of ``job`` would train differently if it were the last, so extending repeats it."""
        return False

    def kind(self, step: int) -> Hashable:
        """Return a key for the operations in ``step``, so that a dry run can skip steps with equal keys.

        Steps with equal keys must issue the same operations given the same state, ignoring validation and diagnostics.
        The default is the step number, which makes every step distinct.
        """
        return step

    def averages(self, axis: str, job: Job) -> Job:
        """Return ``job`` with the optimizer and mesh that apply to gradients averaged over the mesh axis ``axis``.

        For example, DiLoCo substitutes its outer optimizer for ``replicas``. The default returns ``job`` unchanged.
        """
        return job

    def count_data_holders(self, replicas: int) -> int:
        """Return among how many replicas or clients ``workload.partition`` divides the data by default."""
        return replicas - self.server_replicas

    def count_batch_workers(self, job: Job) -> int:
        """Return the number of workers whose gradients enter one optimizer step, for ``lr_schedule.scaling``."""
        return self.averages("shards", job).mesh.workers

    def count_shard_steps(self, job: Job) -> Sequence[int] | None:
        """Return in how many steps each data shard is trained on, or None if workers train on their own data.

        A schedule that passes ``data_shard`` to ``Replica.train`` overrides this, for the epsilon of ``privacy``.
        """
        return None

    def count_in_flight(self, stage: int, stages: int, micro_batches: int) -> int:
        """Return how many micro-batches ``stage`` may have between forward and backward. The default gives 1F1B."""
        return min(micro_batches, stages - stage)

    def adapt_job(self, job: Job) -> Job:
        """Return ``job`` with the model that the method trains, if it constrains or extends the workload's.

        Called once, after the model is split into stages. The default returns ``job`` unchanged.

        Raises:
            InputError: If the method does not support the model.
        """
        return job

    def adapt_codecs(self, codecs: dict[str, str]) -> dict[str, str]:
        """Return the codec of each payload kind, given the scenario's, if the method has defaults of its own."""
        return codecs

    def review(self, job: Job) -> list[str]:
        """Return warnings about settings that are valid but defeat the method, to show before the run."""
        return []

    def review_plan(self, job: Job) -> list[str]:
        """Return the assumptions that a dry-run estimate makes about this schedule, to show with the estimate."""
        return []

    def summarize(self, mesh: MeshShape, seed: int) -> dict[str, float | None]:
        """Return further fields of ``summary.json`` that follow from the settings, such as ``spectral_gap``."""
        return {}

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        """Convert saved worker states to another mesh. States are plain data, listed by replica and then by shard.

        Args:
            saved: The states of the workers of ``old``.
            initial: The initial states of the workers of ``new``.
            note: Called with a sentence for any state that is not carried over unchanged.

        Raises:
            InputError: If the states have no equivalent on the new mesh, which is the default.
        """
        raise InputError(f"schedule {self.name!r} does not implement reshard()")

    @abstractmethod
    def program(self, job: Job) -> Program:
        """Build the program that every worker runs.

        Raises:
            InputError: If the schedule does not support the job's mesh.
        """

    def build_program(self, job: Job) -> Program:
        """Return the program that runs: :meth:`program`, which a base class may wrap in a feature of its own."""
        return self.program(job)


class Periodic:
    """Mixin for a schedule whose steps are alike, except for the last of each ``every``."""

    if TYPE_CHECKING:  # each schedule declares the field, with its own default
        every: int

    @property
    def cycle(self) -> int:
        return self.every

    def kind(self, step: int) -> Hashable:
        return step % self.every == 0


schedules: Registry[type[Schedule]] = Registry("schedule")
