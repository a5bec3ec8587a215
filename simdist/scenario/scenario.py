"""The scenario: everything that decides what a run computes, sends and how long that takes. Where all axes meet.

A scenario is a frozen value. It comes from a Python file, a YAML file or :meth:`Scenario.from_dict`, with the
same checks; :meth:`Scenario.to_dict` gives plain data that repeats the run.
"""

from __future__ import annotations

import math
import unicodedata
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    SerializeAsAny,
    field_validator,
    model_validator,
)

from simdist.codecs import Cast, native
from simdist.codecs.config import known_codec
from simdist.compat.scenarios import pin_release_behavior, pin_sweep_behavior
from simdist.compute_types import Checkpointing, NumberFormat, format_of
from simdist.engines.settings import EngineSettings
from simdist.errors import InputError
from simdist.files.yaml_io import dump
from simdist.machine.limits import POINTS
from simdist.named_config import Kind, plain
from simdist.optimizers.config import OPTIMIZER, OptimizerSetting
from simdist.optimizers.learning_rate import LearningRate
from simdist.optimizers.param_groups import check
from simdist.scenario.dotted_keys import check_apart, check_methods
from simdist.scenario.sections import (
    ATTACK,
    COMPRESSION,
    AttackSetting,
    CheckpointSettings,
    CompressionSettings,
    DiagnosticsSettings,
    EvaluationSettings,
    PrecisionSettings,
    WireSettings,
    check_number,
)
from simdist.scenario.timing_config import (
    NETWORK,
    OVERLAP,
    MeshSettings,
    NetworkSetting,
    OverlapSetting,
    check_together,
)
from simdist.scenario.validation_errors import checked, shown
from simdist.schedules.schedule import Schedule, schedules
from simdist.settings import NaturalFloat, NaturalInt, PositiveFloat, PositiveInt, Settings, Taking
from simdist.timing.compute.settings import STRAGGLERS, ComputeSettings
from simdist.workloads.workload import Unit, Workload, workloads

if TYPE_CHECKING:
    import torch

WORKLOAD = Kind(workloads, Workload, "simdist.workloads")
SCHEDULE = Kind(schedules, Schedule, "simdist.schedules", default="every_step")
#: all that is chosen by name in a scenario
KINDS = (WORKLOAD, OPTIMIZER, SCHEDULE, NETWORK, COMPRESSION, ATTACK, OVERLAP, STRAGGLERS)


def _normalize_spaces(value: str) -> str:
    """Replace Unicode spaces, which pasted text often contains, with plain ones, and drop zero-width ones."""
    return "".join(" " if unicodedata.category(c) == "Zs" else c for c in value if c not in "\u200b\u2060\ufeff")


def _names_a_folder(value: str) -> str:
    if not value.strip(" .") or any(c in '/\\:*?"<>|' or not c.isprintable() for c in value):
        raise ValueError(f"got {value!r}; expected a name that can be part of a folder's name, such as 'orth-dion'")
    return value


def _fits_a_table(value: str) -> str:
    if hidden := next((c for c in value if not c.isprintable()), None):
        raise ValueError(
            f"got {shown(value)} with the unprintable character U+{ord(hidden):04X}; expected a name in one line"
        )
    if not any(map(str.isalnum, value)) or len(value) > _LONGEST_LABEL:
        raise ValueError(
            f"got {shown(value)}; expected a name in one line, at most {_LONGEST_LABEL} characters, such as 'top-1 %'"
        )
    return value


_LONGEST_LABEL = 60
FolderName = Annotated[str, AfterValidator(_normalize_spaces), AfterValidator(_names_a_folder)]
Label = Annotated[str, AfterValidator(_normalize_spaces), AfterValidator(_fits_a_table)]


def _as_word(value: Any) -> Any:
    """Let ``true`` and ``false`` stand for full and none."""
    return {True: "full", False: "none"}[value] if isinstance(value, bool) else value


class Scenario(Settings):
    """One training run: what is trained, by whom, under which optimizer, wire and network.

    Attributes:
        name: of the run, and of its folder in ``runs/``.
        seed: what start, data and order follow from.
        steps: updates of the parameters.
        precision: mixed precision.
        workload: what is trained.
        mesh: how workers share the model.
        optimizer: the update rule.
        schedule: when workers compute and talk.
        lr_schedule: how the learning rate goes over the steps.
        wire: in which format each kind of payload travels.
        compression: of gradients, with a memory, or a robust rule in place of their mean.
        attack: what some workers hand in for their gradients, as attackers or broken machines do; null: all are right.
        network: links, and how collectives use them.
        compute: how fast workers are.
        overlap: what is sent while workers compute.
        engine: who computes all this here; values do not depend on it.
        evaluation: when the model is judged.
        diagnostics: when rules say how they are.
        checkpoint: when the run is saved.
        label: what the method is called in tables and figures; runs of one method have the same, whatever their seed.
        dtype: number format of parameters, optimizer states and, without ``precision``, everything else.
        accumulate: micro-batches of ``workload.batch`` that each worker runs in a step; the loss is their mean.
        accumulate_sync: whether gradients are reduced once, after the last micro-batch (DDP's ``no_sync``, FSDP2's
            ``set_requires_gradient_sync(False)`` before), or after every one.
        clip_grad_norm: largest global norm of the gradient, over all parameters and shards, before the update.
        activation_checkpointing: what every unit but the root keeps for its backward pass, which computes the rest once
            more: ``none`` keeps all, ``selective`` what attention and every other matrix product return, ``full`` the
            input alone. That is a matter of time and memory; values do not depend on it. ``true`` means ``full``.
        weight_decay_groups: parameter name pattern to its weight decay, in place of the optimizer's; later ones win.
    """

    #: which of its parts are chosen by name
    kinds: ClassVar[tuple[Kind, ...]] = KINDS

    name: FolderName = "run"
    label: Label | None = None
    seed: NaturalInt = 0
    steps: PositiveInt = 100
    dtype: Literal["float32", "float64", "bfloat16"] = "float32"
    precision: PrecisionSettings = Field(default_factory=PrecisionSettings)
    workload: Annotated[Taking[SerializeAsAny[Workload]], BeforeValidator(WORKLOAD.choose)]
    mesh: MeshSettings = Field(default_factory=MeshSettings)
    optimizer: OptimizerSetting
    schedule: Annotated[Taking[SerializeAsAny[Schedule]], BeforeValidator(SCHEDULE.choose)] = Field(
        default_factory=lambda: SCHEDULE.choose("every_step")
    )
    lr_schedule: LearningRate = Field(default_factory=LearningRate)
    accumulate: PositiveInt = 1
    accumulate_sync: Literal["last", "every"] = "last"
    clip_grad_norm: PositiveFloat | None = None
    activation_checkpointing: Annotated[Taking[Checkpointing], BeforeValidator(_as_word)] = "none"
    weight_decay_groups: dict[str, NaturalFloat] = Field(default_factory=dict)
    wire: WireSettings = Field(default_factory=WireSettings)
    compression: CompressionSettings = Field(default_factory=CompressionSettings)
    attack: AttackSetting = None
    network: NetworkSetting = Field(default_factory=lambda: NETWORK.choose("star"))
    compute: ComputeSettings = Field(default_factory=ComputeSettings)
    overlap: OverlapSetting = Field(default_factory=lambda: OVERLAP.choose("none"))
    engine: EngineSettings = Field(default_factory=EngineSettings)
    evaluation: EvaluationSettings = Field(default_factory=EvaluationSettings)
    diagnostics: DiagnosticsSettings = Field(default_factory=DiagnosticsSettings)
    checkpoint: CheckpointSettings = Field(default_factory=CheckpointSettings)

    _upgrade = model_validator(mode="before")(pin_release_behavior)

    @model_validator(mode="after")
    def _axes_agree(self) -> Scenario:
        workers, engine = self.workers, self.engine
        mesh = f"{self.mesh.replicas} x {self.mesh.shards} = {workers} workers"
        if engine.actors is not None and engine.actors > workers:
            raise ValueError(f"engine.actors: got {engine.actors} for {mesh}; expected at most one actor per worker")
        per_actor = engine.workers_per_actor
        if per_actor is not None and per_actor > workers:
            raise ValueError(f"engine.workers_per_actor: got {per_actor} for {mesh}; expected at most {workers}")
        if per_actor is not None and engine.actors is not None and engine.actors != -(-workers // per_actor):
            raise ValueError(
                f"engine.actors: got {engine.actors} with workers_per_actor {per_actor} for {mesh}; "
                f"expected {-(-workers // per_actor)} actors, or only one of the two keys"
            )
        self.compression.check_mesh(self.mesh, self.schedule.name, self.schedule.compresses)
        if self.attack is not None:
            check_number("attack", self.attack.check_workers, workers)
        self._check_training()
        check_together(self, self.schedule.timeless)
        if engine.stacked and not self.schedule.uniform:
            key = "engine.name" if engine.name == "stacked" else "engine.block"
            raise ValueError(
                f"{key}: got 'stacked' with schedule {self.schedule.name!r}, whose workers do not all ask for the "
                "same; expected 'inline'"
            )
        return self

    def _check_training(self) -> None:
        """Refuse what the schedule's training pass cannot do, and settings that would change nothing."""
        asked = {
            "accumulate": self.accumulate > 1,
            "attack": self.attack is not None,
            "activation_checkpointing": self.activation_checkpointing != "none",
            "clip_grad_norm": self.clip_grad_norm is not None,
            "ema": self.evaluation.ema is not None,
            "gradient_sync": self.mesh.gradient_sync is not None,
            "matrix_batches": self.mesh.matrix_batches is not None,
            # the output's format is the model's matter, whoever trains it
            "precision": self.precision.model_copy(update={"output_dtype": None}) != PrecisionSettings(),
        }
        for name, wanted in asked.items():
            if wanted and name not in self.schedule.trains:
                section = {"ema": "evaluation.", "gradient_sync": "mesh.", "matrix_batches": "mesh."}.get(name, "")
                key = f"{section}{name}"
                raise ValueError(
                    f"{key}: got it with schedule {self.schedule.name!r}, whose workers do not train so; expected "
                    f"schedule 'every_step', or no {key} (a schedule of yours names what it can do in `trains`)"
                )
        if self.evaluation.of != "mean" and not self.schedule.differs:
            raise ValueError(
                f"evaluation.of: got {self.evaluation.of!r} with schedule {self.schedule.name!r}, whose workers "
                "have one model; expected 'mean', or a schedule whose replicas differ, such as 'diloco'"
            )
        if self.schedule.differs and self.optimizer.has_modes:
            raise ValueError(
                f"optimizer.name: got {OPTIMIZER.name(self.optimizer)!r} with schedule {self.schedule.name!r}. It "
                "judges other parameters than it trains, by a memory that does not hear of it when replicas bring "
                "theirs together, and nobody has published how the two go together; expected an optimizer without "
                "train() and eval(), such as 'adamw', or schedule 'every_step'"
            )
        if self.accumulate_sync != "last" and self.accumulate == 1:
            raise ValueError(
                f"accumulate_sync: got {self.accumulate_sync!r} with one micro-batch a step, which changes nothing; "
                "expected accumulate above 1, or accumulate_sync 'last'"
            )
        same = self.precision.param_dtype == self.dtype and self.precision.reduce_dtype is None
        # but against a narrower wire.params it says in what the passes compute
        if same and self.model_copy(update={"precision": PrecisionSettings()}).computes_in == self.dtype:
            raise ValueError(
                f"precision.param_dtype: got {self.dtype!r}, which is the run's dtype: it changes nothing; expected "
                "another format, or null"
            )

    @property
    def workers(self) -> int:
        """Number of emulated training participants."""
        return self.mesh.shape.workers

    @property
    def codecs(self) -> dict[str, str]:
        """The codec of each kind of payload: those that ``wire`` names, else the format that the numbers have."""
        params = self.precision.param_dtype or self.dtype
        own = {
            "params": params,
            "grads": self.precision.reduce_dtype or params,
            "factors": self.dtype,
            # a Gram matrix in 8 bits says nothing of small singular values
            "statistics": self.dtype if self.dtype == "float64" else "float32",
        }
        named = self.wire.model_dump(exclude_none=True)
        return {**{kind: native(format_) for kind, format_ in own.items()}, **named}

    @property
    def computes_in(self) -> NumberFormat:
        """Number format of the factors of the passes' products, which decides how fast they are.

        ``precision.param_dtype``; else the format in which ``wire.params`` sends parameters, where that is a narrower
        one than ``dtype``: FSDP's mixed precision gathers in the format in which it computes; else ``dtype``.
        """
        if self.precision.param_dtype is not None or self.wire.params is None:
            return self.precision.param_dtype or self.dtype
        wire = known_codec(self.wire.params)
        if isinstance(wire, Cast) and wire.dtype.itemsize < self.torch_dtype.itemsize:
            return format_of(wire.dtype) or self.dtype
        return self.dtype

    @property
    def torch_dtype(self) -> torch.dtype:
        return torch_dtype(self.dtype)

    def to_dict(self) -> dict[str, Any]:
        """Return the resolved scenario as plain data; :meth:`from_dict` gives an equal scenario back."""
        data: dict[str, Any] = plain(self, KINDS)
        return data

    def to_yaml(self) -> str:
        """Return the text of ``scenario.yaml``."""
        return dump(self.to_dict())

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Scenario:
        """Return the scenario that plain data describes.

        Raises:
            InputError: naming every key that is wrong, what was got and what was expected.
        """
        return checked(cls, data)


class Sweep(Settings):
    """Every combination of some values, over a base scenario.

    Attributes:
        base: the scenario that the values are put into.
        methods: what is compared, by the label that it gets: dotted keys to values that belong together, such as
            ``{"sign": {"wire.grads": "sign", "optimizer.lr": 0.001}}``. Each is combined with all of ``over``.
        over: dotted keys to lists of values, such as ``{"optimizer.lr": [0.01, 0.02]}``.
        fixed: dotted keys to one value each, put in together with those of ``over``: a learning rate that all
            optimizers of the sweep get, or the optimizer of all its learning rates.
        name: part of the output folder's name.
    """

    name: FolderName = "sweep"
    base: Scenario
    methods: dict[Label, dict[str, Any]] = Field(default_factory=dict)
    over: dict[str, list[Any]] = Field(default_factory=dict)
    fixed: dict[str, Any] = Field(default_factory=dict)

    _upgrade = model_validator(mode="before")(pin_sweep_behavior)

    @field_validator("over")
    @classmethod
    def _has_values(cls, value: dict[str, list[Any]]) -> dict[str, list[Any]]:
        for key, values in value.items():
            if not values:
                raise ValueError(f"got no values for {key!r}; expected a list of at least one")
        return value

    @model_validator(mode="after")
    def _is_clear(self) -> Sweep:
        sizes = [max(1, len(self.methods)), *map(len, self.over.values())]
        POINTS.check(math.prod(sizes), " x ".join([*(["methods"] if self.methods else []), *self.over]))
        check_apart(self.fixed, self.over)
        check_methods(self.methods, self.fixed, self.over)
        return self

    def to_yaml(self) -> str:
        """Return the text of ``sweep.yaml``, which ``simdist sweep`` reads."""
        return dump(plain(self, KINDS))


def torch_dtype(name: str) -> torch.dtype:
    """Return the number format of that name."""
    import torch

    found = getattr(torch, name)
    assert isinstance(found, torch.dtype)
    return found


def check_machine(scenario: Scenario) -> None:
    """Raise InputError when the scenario asks this machine for something that it does not have."""
    if scenario.engine.device == "cuda":
        import torch

        if not torch.cuda.is_available():
            raise InputError(
                "engine.device: got 'cuda', but torch finds no CUDA device here; "
                "expected 'cpu', or a machine with a GPU and a CUDA build of torch"
            )


def check_fits(scenario: Scenario, units: Sequence[Unit]) -> None:
    """Raise InputError when the workers do not fit the network or a file, or the parameters the mesh or the optimizer.

    Args:
        scenario: what is going to run.
        units: the task's parameters (see :class:`simdist.workloads.workload.Task`).
    """
    scenario.network.network(scenario.workers)
    scenario.compute.check(scenario.workers, [unit.name for unit in units])
    mesh = scenario.mesh.shape
    for param in (param for unit in units for param in unit.params):
        if param.role == "matrix" and param.moves:
            check(scenario.optimizer, param.shape, param.name, mesh)
