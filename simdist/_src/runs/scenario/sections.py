"""Scenario sections for codecs, precision, gradient compression, evaluation, diagnostics and checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Literal, TypeAlias

from pydantic import BeforeValidator, Field, SerializeAsAny, ValidationInfo, field_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Coerced, NonNegativeInt, PositiveFloat, PositiveInt, Settings
from simdist._src.base.settings.named_config import ComponentKind
from simdist._src.base.settings.units import Seconds
from simdist._src.runs.scenario.timing_config import MeshSettings
from simdist._src.training.aggregation.aggregation import COMPRESSION as COMPRESSION
from simdist._src.training.aggregation.aggregation import Aggregation, CompressionSetting
from simdist._src.training.aggregation.attack_base import Attack, attacks
from simdist._src.training.optimizers.swa import SWASettings
from simdist._src.training.parallelism.job import is_validation_step
from simdist._src.worker.codecs.config import CodecName as Codec

ATTACK = ComponentKind(attacks, Attack, "simdist._src.extras.catalog.aggregation.attacks")


DtypeName = Literal["float32", "bfloat16", "float16"]


class WireSettings(Settings):
    """The encoding (codec) of each kind of tensor that workers send; see ``simdist list codecs``.

    Null sends a tensor in its own dtype. Parameters then use ``precision.param_dtype``, gradients use
    ``precision.reduce_dtype``, and both fall back to the run's ``dtype``. Statistics use at least float32.

    Attributes:
        params: codec for all-gathered parameters, and for the models that a schedule sends, as in gossip.
        grads: codec for gradient reductions.
        factors: codec for tensors that the optimizer sends, such as low-rank factors or full updates.
        statistics: codec for small reductions such as Gram matrices and norms.
        vectors: codec for the parameters and gradients of biases and normalization layers. If set, they are sent
            separately from the matrices, as in QSDP, which keeps them in full precision. If null, they are sent
            together with the matrices.
        outer: codec for the parameter changes that replicas exchange under a local-update schedule. Null uses
            ``grads``, which also applies to the gradients within a replica.
        activations: codec for the activations that a pipeline stage sends to the next one. Null uses the dtype of the
            forward pass.
        activation_grads: codec for the gradients of those activations. Null uses the same dtype, or bfloat16 in place
            of float16 under loss scaling.
    """

    params: Codec | None = None
    grads: Codec | None = None
    factors: Codec | None = None
    statistics: Codec | None = None
    vectors: Codec | None = None
    outer: Codec | None = None
    activations: Codec | None = None
    activation_grads: Codec | None = None


class PrecisionSettings(Settings):
    """Mixed precision, as in FSDP2's ``MixedPrecisionPolicy``.

    Sharded parameters and optimizer state stay in the run's ``dtype``. ``param_dtype: bfloat16`` alone trains as
    torchtitan does, with the gradient reduction and the loss in float32.

    Attributes:
        param_dtype: dtype of all-gathered parameters, forward inputs and gradients. Null uses the run's ``dtype``.
        reduce_dtype: dtype in which gradients are summed over micro-batches and workers. Null uses the run's ``dtype``,
            as FSDP2 does since torch 2.15.
        output_dtype: dtype to which the model output is cast before the loss, or ``unchanged``. Null computes the loss
            in at least float32, also if a module calls a loss function of PyTorch itself.
        matmul: ``fp8`` times the matmuls of all units but the root at the device's float8 rate. Values, bytes and
            memory remain those of ``param_dtype``.
        cast_forward_inputs: whether the floating-point inputs of every FSDP unit are cast to ``param_dtype``. Those of
            the model itself always are.
        loss_scale: initial scale of dynamic loss scaling, as in ``torch.amp.GradScaler``, or null for none. A step
            whose gradients overflow is skipped, and halves the scale. ``auto`` is 65536 if gradients are computed or
            summed in float16, also under a module's ``torch.autocast``, and otherwise null.
        growth_interval: number of consecutive steps without an overflow after which the loss scale doubles.
    """

    param_dtype: DtypeName | None = None
    reduce_dtype: DtypeName | None = None
    output_dtype: Literal[DtypeName, "unchanged"] | None = None
    matmul: Literal["fp8"] | None = None
    cast_forward_inputs: bool = True
    loss_scale: Literal["auto"] | PositiveFloat | None = "auto"
    growth_interval: PositiveInt = 2000


AttackSetting: TypeAlias = Annotated[
    Coerced[SerializeAsAny[Attack] | None],
    BeforeValidator(lambda value: None if value is None else ATTACK.instantiate(value)),
]


class CompressionSettings(Settings):
    """Gradient aggregation on each mesh axis: a stateful compressor or a robust aggregator. Null is a plain average.

    The setting has no effect on an axis of size one, so the same scenario works on any mesh.

    Attributes:
        replicas: replaces the gradient all-reduce over replicas (DDP, HSDP). It skips parameters whose optimizer
            synchronizes replicas itself, as Dion does with its factors.
        shards: replaces FSDP's gradient reduce-scatter over shards.
    """

    replicas: CompressionSetting = None
    shards: CompressionSetting = None

    @field_validator("replicas", "shards")
    @classmethod
    def _check_axis(cls, value: Aggregation | None, info: ValidationInfo) -> Aggregation | None:
        if value is not None:
            value.check(str(info.field_name))
        return value

    def check_mesh(self, mesh: MeshSettings) -> None:
        """Raise ValueError if a method does not suit the size of its axis."""
        for axis, method in (("replicas", self.replicas), ("shards", self.shards)):
            if method is not None and (members := mesh.shape.size(axis)) > 1:
                run_section_check(f"compression.{axis}", method.check_members, members)


def run_section_check(section: str, check: Callable[[int], None], number: int) -> None:
    """Call ``check`` on the worker count ``number``; re-raise InputError as ValueError under the key ``section``."""
    try:
        check(number)
    except InputError as error:
        raise ValueError(f"{section}.{error}") from None


class EvaluationSettings(Settings):
    """When and on which parameters the validation loss is computed. The workload defines the validation data.

    Attributes:
        every: number of steps between evaluations; the last step is always evaluated, and with 0 no other. ``auto``
            evaluates after steps 1, 5, 10, 20, 30, 40, 50, 60 and 80, and then ten times per tenfold increase: 100,
            120, 150, 200, 250, 300, 400, 500, 600, 800, 1000, 1200 and so on.
        ema: decay of an exponential moving average of the parameters, ``ema <- decay ema + (1 - decay) parameter``,
            updated every step from the initial parameters. The average is used for evaluation and as the final model.
            Each worker averages its own shards, after any synchronization and without communication. Batch norm
            statistics are those of the model in training. Null disables it.
        swa: stochastic weight averaging (arXiv 1803.05407), used like ``ema``: the equally weighted mean of the
            parameters after step ``start`` and after each further ``every`` steps. Null disables it.
        of: the model to evaluate when replicas differ between synchronizations (``diloco``, ``gossip``). ``mean``
            evaluates the averaged parameters, which are also the final model. ``each`` evaluates every replica and
            reports their mean loss as ``val_loss``. ``both`` reports that mean in an extra column, ``val_loss_each``.
            The last two cost one evaluation per replica.
    """

    every: NonNegativeInt | Literal["auto"] = "auto"
    ema: Annotated[PositiveFloat, Field(lt=1)] | None = None
    of: Literal["mean", "each", "both"] = "mean"
    swa: SWASettings | None = None

    def count_validations(self, steps: int) -> int:
        """Return how often a run of ``steps`` steps computes the validation loss."""
        return 1 + sum(is_validation_step(step, self.every) for step in range(1, steps))


class DiagnosticsSettings(Settings):
    """How often optimizers record diagnostics.

    Attributes:
        every: number of steps between diagnostics records. 0 disables them.
    """

    every: NonNegativeInt = 0


class CheckpointSettings(Settings):
    """When to write checkpoints to the run folder for ``simdist resume``, and whether to save the final model.

    An interrupted run (Ctrl-C, SIGTERM) always writes one. Checkpointing does not affect numerical results.

    Attributes:
        every: number of steps between checkpoints. Null disables step-based checkpoints.
        at: steps after which to write a checkpoint, which is kept whatever ``keep`` is. Token budgets branch from them.
        every_seconds: wall-clock seconds between checkpoints. Null disables time-based checkpoints.
        keep: number of most recent checkpoints to keep.
        save_model: whether to save the final model in ``RUN/model`` as safetensors. Null saves it for the workloads
            ``transformers`` and ``module``, and for a schedule with several models, such as ``dipaco``. Tuning
            trials never save it.
    """

    every: PositiveInt | None = None
    at: tuple[PositiveInt, ...] = ()
    every_seconds: Seconds | None = 600.0
    keep: PositiveInt = 2
    save_model: bool | None = None
