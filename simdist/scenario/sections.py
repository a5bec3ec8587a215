"""The sections of a scenario that are no choice among kinds of things: mesh, wire, precision, what is measured."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Literal, TypeAlias

from pydantic import BeforeValidator, Field, SerializeAsAny, ValidationInfo, field_validator

from simdist.aggregation.aggregation import Aggregation, compressions
from simdist.aggregation.attacks import Attack, attacks
from simdist.codecs.config import CodecName as Codec
from simdist.errors import InputError
from simdist.named_config import Kind
from simdist.scenario.timing_config import MeshSettings
from simdist.settings import NaturalInt, PositiveFloat, PositiveInt, Settings, Taking
from simdist.units import Seconds

COMPRESSION = Kind(compressions, Aggregation, "simdist.aggregation")
ATTACK = Kind(attacks, Attack, "simdist.aggregation.attacks")


Format = Literal["float32", "bfloat16", "float16"]


class WireSettings(Settings):
    """The codec of each kind of payload (``simdist list codecs``); null sends numbers in the format that they have.

    That is the run's ``dtype``, of parameters ``precision.param_dtype`` where it is given, and of gradients
    ``precision.reduce_dtype`` or else ``param_dtype``. Statistics have single precision or better.

    Attributes:
        params: gathered parameters.
        grads: reduced gradients.
        factors: what an optimizer sends: low-rank factors, whole updates, ...
        statistics: small sums such as Gram matrices and norms.
        vectors: biases and norms, parameters and gradients: where given they travel apart from the matrices, as QSDP
            keeps them in full precision; null: with the others.
    """

    params: Codec | None = None
    grads: Codec | None = None
    factors: Codec | None = None
    statistics: Codec | None = None
    vectors: Codec | None = None


class PrecisionSettings(Settings):
    """Mixed precision, as FSDP2's ``MixedPrecisionPolicy``; null: the run's ``dtype``, or what comes before.

    Parameters and optimizer states stay in ``dtype``. There is no loss scaling: gradients below 6e-8 vanish in float16.

    Attributes:
        param_dtype: of gathered parameters, of the inputs of the passes, and of gradients.
        reduce_dtype: in which gradients are summed, over micro-batches and over workers.
        output_dtype: of the model's output, as the loss gets it.
    """

    param_dtype: Format | None = None
    reduce_dtype: Format | None = None
    output_dtype: Format | None = None


Compressed = Annotated[
    Taking[SerializeAsAny[Aggregation] | None],
    BeforeValidator(lambda value: None if value is None else COMPRESSION.choose(value)),
]


AttackSetting: TypeAlias = Annotated[
    Taking[SerializeAsAny[Attack] | None],
    BeforeValidator(lambda value: None if value is None else ATTACK.choose(value)),
]


class CompressionSettings(Settings):
    """How gradients become one, by axis: compressed with a memory, or by a robust rule; null averages them as usual.

    On an axis of size one there is nothing to compress, and the section changes nothing, so that one scenario serves
    any mesh.

    Attributes:
        replicas: in place of the all-reduce over replicas (DDP, HSDP). Parameters whose rule brings replicas together
            by itself (Dion's factors) are left to it.
        shards: in place of FSDP's reduce-scatter.
    """

    replicas: Compressed = None
    shards: Compressed = None

    @field_validator("replicas", "shards")
    @classmethod
    def _defined_there(cls, value: Aggregation | None, info: ValidationInfo) -> Aggregation | None:
        if value is not None:
            value.check(str(info.field_name))
        return value

    def check_mesh(self, mesh: MeshSettings, schedule: str, compresses: bool) -> None:
        """Raise ValueError for a method that does not fit the members of its axis, or the schedule.

        Args:
            schedule: its name.
            compresses: whether it averages gradients over the mesh.
        """
        for axis, method in (("replicas", self.replicas), ("shards", self.shards)):
            if method is None:
                continue
            if not compresses:
                raise ValueError(
                    f"compression.{axis}: got {method.name!r} with schedule {schedule!r}, which averages no gradients "
                    f"over {axis}; expected schedule 'every_step', or a codec such as wire.grads='int8'"
                )
            if (members := mesh.shape.size(axis)) > 1:
                check_number(f"compression.{axis}", method.check_members, members)
            if method.whole and mesh.gradient_sync == "by_unit":
                raise ValueError(
                    f"mesh.gradient_sync: got 'by_unit' with compression.{axis} {method.name!r}, which compares whole "
                    "models; expected 'once', or null"
                )


def check_number(section: str, check: Callable[[int], None], number: int) -> None:
    """Let a section check itself against the mesh, and put its key in front of what it says."""
    try:
        check(number)
    except InputError as error:
        raise ValueError(f"{section}.{error}") from None


class EvaluationSettings(Settings):
    """How often the validation loss is measured, in steps (0: only at the end); on what, the workload says.

    Attributes:
        every: steps from one measurement to the next.
        ema: decay of a running mean of the parameters, ``ema <- decay ema + (1 - decay) parameter`` after every step,
            from the start's; the model is judged by it, and it is what a run ends with. Each worker averages its own
            shards: nothing travels. Null: the parameters themselves.
        of: which model is judged where replicas differ between their meetings (``diloco``, ``gossip``): their ``mean``,
            with which a run ends; ``each`` as it is, where ``val_loss`` is the mean of their losses; or ``both``, where
            that is another column, ``val_loss_each``. Each takes as many evaluations as there are replicas.
    """

    every: NaturalInt = 0
    ema: Annotated[PositiveFloat, Field(lt=1)] | None = None
    of: Literal["mean", "each", "both"] = "mean"


class DiagnosticsSettings(Settings):
    """How often rules note their diagnostics, in steps (0: never).

    Attributes:
        every: steps from one note to the next.
    """

    every: NaturalInt = 0


class CheckpointSettings(Settings):
    """When the state of a run is written to its folder, so that ``simdist resume`` can go on from there.

    An interrupted run (Ctrl-C, SIGTERM) is saved in any case. Values do not depend on any of this.

    Attributes:
        every: steps between checkpoints; null: only by time.
        every_seconds: wall seconds between checkpoints; null: only by steps.
        keep: how many of the latest are kept.
    """

    every: PositiveInt | None = None
    every_seconds: Seconds | None = 600.0
    keep: PositiveInt = 2
