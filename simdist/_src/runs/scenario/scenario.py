"""The scenario: the complete configuration of a run's computation, communication and simulated time.

A scenario is immutable. It is validated in the same way whether it comes from a Python file, a YAML file or
:meth:`Scenario.from_dict`. :meth:`Scenario.to_dict` returns plain data that reproduces the run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal, TypeAlias

import torch
from pydantic import AfterValidator, BeforeValidator, Field, SerializeAsAny, field_validator, model_validator

from simdist._src.base.compute_types import Checkpointing, MatmulDtype, to_matmul_dtype
from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import FORMAT_KEY, FORMAT_VERSION, dump_settings
from simdist._src.base.machine.limits import check_point_count
from simdist._src.base.settings import Coerced, NonNegativeFloat, NonNegativeInt, PositiveFloat, PositiveInt, Settings
from simdist._src.base.settings.named_config import ComponentKind, to_plain_data
from simdist._src.clock.timing.compute.settings import STRAGGLERS, ComputeSettings
from simdist._src.clock.timing.overlap import Dataflow
from simdist._src.engines.settings import EngineSettings
from simdist._src.models.workload import Unit, Workload, workloads
from simdist._src.runs.scenario.combinations import check_combinations
from simdist._src.runs.scenario.dotted_keys import check_disjoint_keys, check_method_keys
from simdist._src.runs.scenario.given_keys import GivenKeys
from simdist._src.runs.scenario.loss_settings import LossSettings
from simdist._src.runs.scenario.names import FolderName as FolderName
from simdist._src.runs.scenario.names import Label as Label
from simdist._src.runs.scenario.privacy import NOISE, PrivacySettings
from simdist._src.runs.scenario.real_size_settings import RealSizeSettings
from simdist._src.runs.scenario.sections import (
    ATTACK,
    COMPRESSION,
    AttackSetting,
    CheckpointSettings,
    CompressionSettings,
    DiagnosticsSettings,
    EvaluationSettings,
    PrecisionSettings,
    WireSettings,
    run_section_check,
)
from simdist._src.runs.scenario.timing_config import (
    NETWORK,
    OVERLAP,
    MeshSettings,
    NetworkSetting,
    OverlapSetting,
    check_overlap_source,
    check_timing_config,
    resolve_defaults,
)
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.scenario.variable_length import has_unequal_payloads
from simdist._src.runs.storage.migration.steps import upgrade_settings
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.config import OPTIMIZER, OptimizerSetting
from simdist._src.training.optimizers.device_kernels import run_gpu_kernels, time_gpu_kernels
from simdist._src.training.optimizers.learning_rate import LearningRate
from simdist._src.training.optimizers.param_groups import check_parameter
from simdist._src.training.schedules.schedule import Schedule, schedules
from simdist._src.worker.codecs import Cast, native
from simdist._src.worker.codecs.config import get_cached_codec
from simdist._src.worker.program.run_length import set_run_length

WORKLOAD = ComponentKind(workloads, Workload, "simdist._src.models")
SCHEDULE = ComponentKind(schedules, Schedule, "simdist._src.training.schedules", default="every_step")
#: The kinds of scenario sections whose class is selected by name.
KINDS = (WORKLOAD, OPTIMIZER, SCHEDULE, NETWORK, COMPRESSION, ATTACK, OVERLAP, STRAGGLERS, NOISE)


def _bool_to_mode(value: Any) -> Any:
    """Map the booleans ``true`` and ``false`` to the activation checkpointing modes ``full`` and ``none``."""
    return {True: "full", False: "none"}[value] if isinstance(value, bool) else value


class Scenario(Settings):
    """The configuration of one training run: workload, mesh, optimizer, communication and network.

    Attributes:
        name: name of the run and of its folder under ``runs/``.
        seed: random seed for initialization, data and batch order.
        steps: number of optimizer steps.
        precision: mixed-precision settings.
        workload: the model and data to train.
        mesh: how the model is replicated and sharded across workers.
        optimizer: the optimizer and its hyperparameters.
        schedule: when workers compute and synchronize.
        lr_schedule: the learning rate schedule.
        wire: the encoding (codec) of each kind of tensor sent between workers.
        compression: stateful gradient compression, or a robust aggregator that replaces the gradient mean.
        attack: how malicious or faulty workers corrupt their gradients; null means that all workers are honest.
        privacy: per-example gradient clipping with Gaussian noise (DP-SGD); null disables it.
        network: the network topology and the collective algorithms.
        compute: the speed of the simulated devices.
        overlap: the policy for overlapping communication with computation. The default is ``dataflow``, or ``none`` if
            the schedule's results depend on the order in which messages arrive.
        engine: how the workers are executed on real hardware; results do not depend on it.
        evaluation: when and how the validation loss is computed.
        diagnostics: how often optimizer diagnostics are recorded.
        checkpoint: when checkpoints are saved.
        label: name of the method in tables and figures, shared by all seeds of that method.
        dtype: dtype of the parameters and optimizer state, and of everything else unless ``precision`` is set.
        accumulate: number of micro-batches of size ``workload.batch`` per worker and step; the loss is their mean.
            With ``mesh.stages``, they flow through the pipeline.
        accumulate_sync: when gradients are reduced: ``last``, ``every`` or ``shards``. ``last`` reduces after the last
            micro-batch only (DDP's ``no_sync``, FSDP2's ``set_requires_gradient_sync(False)``). ``every`` reduces after
            each micro-batch. ``shards`` reduce-scatters after each micro-batch and averages over replicas once (FSDP2's
            ``set_requires_all_reduce(False)``).
        clip_grad_norm: maximum global gradient norm, over all parameters and shards, applied before the update.
        clip_grad_scope: what ``clip_grad_norm`` clips: the ``global`` mean gradient, or each ``replica``'s local
            gradient. ``global`` costs an all-reduce if the optimizer, like Dion, never forms the mean.
        activation_checkpointing: which activations each non-root FSDP unit saves for the backward pass, which
            recomputes the rest. ``none`` saves all, ``selective`` saves the outputs of attention and of every second
            matmul, and ``full`` (or ``true``) saves only the input. It affects time and memory, not values.
        weight_decay_groups: weight decay by parameter name pattern, overriding the optimizer's; later patterns win.
        losses: a loss curve measured elsewhere. The dry run ``simdist plan`` combines the curve with simulated times.
    """

    #: The kinds of sections whose class is selected by name.
    kinds: ClassVar[tuple[ComponentKind, ...]] = KINDS

    name: FolderName = "run"
    label: Label | None = None
    seed: NonNegativeInt = 0
    steps: PositiveInt = 100
    dtype: Literal["float32", "float64", "bfloat16"] = "float32"
    precision: PrecisionSettings = Field(default_factory=PrecisionSettings)
    workload: Annotated[Coerced[SerializeAsAny[Workload]], BeforeValidator(WORKLOAD.instantiate)]
    mesh: MeshSettings = Field(default_factory=MeshSettings)
    optimizer: OptimizerSetting
    schedule: Annotated[Coerced[SerializeAsAny[Schedule]], BeforeValidator(SCHEDULE.instantiate)] = Field(
        default_factory=lambda: SCHEDULE.instantiate("every_step")
    )
    lr_schedule: LearningRate = Field(default_factory=LearningRate)
    accumulate: PositiveInt = 1
    accumulate_sync: Literal["last", "every", "shards"] = "last"
    clip_grad_norm: PositiveFloat | None = None
    clip_grad_scope: Literal["global", "replica"] = "global"
    activation_checkpointing: Annotated[Coerced[Checkpointing], BeforeValidator(_bool_to_mode)] = "none"
    weight_decay_groups: dict[str, NonNegativeFloat] = Field(default_factory=dict)
    wire: WireSettings = Field(default_factory=WireSettings)
    compression: CompressionSettings = Field(default_factory=CompressionSettings)
    attack: AttackSetting = None
    privacy: PrivacySettings | None = None
    network: NetworkSetting = Field(default_factory=lambda: NETWORK.instantiate("star"))
    compute: ComputeSettings = Field(default_factory=ComputeSettings)
    overlap: OverlapSetting = Field(default_factory=Dataflow)
    engine: EngineSettings = Field(default_factory=EngineSettings)
    evaluation: EvaluationSettings = Field(default_factory=EvaluationSettings)
    diagnostics: DiagnosticsSettings = Field(default_factory=DiagnosticsSettings)
    checkpoint: CheckpointSettings = Field(default_factory=CheckpointSettings)
    losses: Coerced[LossSettings] | None = None

    #: Whether ``simdist plan`` chooses the number of steps. Overriding ``steps`` clears this, and training ignores it.
    _has_default_steps: bool = False
    _given: GivenKeys = GivenKeys()

    @model_validator(mode="after")
    def _check_sections(self) -> Scenario:
        resolve_defaults(self, self.schedule.timeless)
        self.engine.check_actor_count(self.workers, self.mesh.describe_size())
        check_combinations(self)
        self.compression.check_mesh(self.mesh)
        if self.attack is not None:
            run_section_check("attack", self.attack.check_workers, self.mesh.shape.per_stage.workers)
        check_timing_config(self, self.schedule.timeless)
        check_overlap_source(self.overlap, launched=False)
        return self

    @property
    def workers(self) -> int:
        """The number of emulated workers."""
        return self.mesh.shape.workers

    @property
    def lockstep(self) -> bool:
        """Whether to run in lockstep mode, where all workers issue the same collectives and are advanced together."""
        return self.lockstep_by_default if self.engine.lockstep is None else self.engine.lockstep

    @property
    def lockstep_by_default(self) -> bool:
        """Whether all workers issue the same collectives, so that the simulator can advance them together.

        This is the value of :attr:`lockstep` unless the setting ``engine.lockstep`` overrides it.
        """
        # In paced mode an actor delays its transfers in real time, but knows only its own workers' payload sizes.
        if self.network.mode == "paced" and has_unequal_payloads(self):
            return False
        independent = self.schedule.differs and self.mesh.replicas > 1
        costs_differ = independent and self.optimizer.unwrap().adapts_costs
        return self.schedule.uniform and self.mesh.stages == 1 and not costs_differ

    @property
    def codecs(self) -> dict[str, str]:
        """Map each kind of tensor that workers send, such as ``params`` or ``grads``, to the name of its encoding.

        The encoding, such as a cast or a quantizer, is set in the ``wire`` section and defaults to the tensor's dtype.
        """
        dtypes = {
            "params": self.precision.param_dtype or self.dtype,
            "grads": self.reduces_in,
            "factors": self.dtype,
            # A low-precision Gram matrix loses the small singular values.
            "statistics": self.dtype if self.dtype == "float64" else "float32",
        }
        if self.mesh.stages > 1 or self.schedule.sends_activations:
            dtypes |= dict.fromkeys(("activations", "activation_grads"), self.computes_in)
            if self.precision.param_dtype == "float16" and self.precision.loss_scale is not None:
                dtypes["activation_grads"] = "bfloat16"  # they are sent unscaled
        configured = self.wire.model_dump(exclude_none=True)
        return self.schedule.adapt_codecs({kind: native(format_) for kind, format_ in dtypes.items()} | configured)

    @property
    def effective_accumulate_sync(self) -> str:
        """When gradients are reduced under gradient accumulation, taking the sharding mode into account.

        ``every`` reduces after each micro-batch, and ``last`` only after the last. ``shards`` reduce-scatters after
        each micro-batch, as in ZeRO-2, and all-reduces across replicas once.
        """
        if self.accumulate_sync == "every":
            return "every"
        shards_gradients = self.accumulate_sync == "shards" or self.mesh.sharding == "gradients"
        return "shards" if shards_gradients and self.mesh.shards > 1 and self.accumulate > 1 else "last"

    @property
    def computes_in(self) -> MatmulDtype:
        """The dtype of the matmul inputs in the forward and backward passes, which determines their simulated speed.

        This is ``precision.param_dtype`` if set. Otherwise it is the narrower of ``dtype`` and ``wire.params``, the
        dtype in which parameters are sent. Unsharded replicas that exchange weights, as with a parameter server, are an
        exception. There, ``wire.params`` affects only the messages.
        """
        if self.precision.param_dtype is not None or self.wire.params is None:
            return self.precision.param_dtype or self.dtype
        if self.mesh.shards == 1 and self.schedule.sends_models:
            return self.dtype
        wire = get_cached_codec(self.wire.params)
        if isinstance(wire, Cast) and wire.dtype.itemsize < self.torch_dtype.itemsize:
            return to_matmul_dtype(wire.dtype) or self.dtype
        return self.dtype

    @property
    def reduces_in(self) -> str:
        """The dtype in which gradients are summed over micro-batches and workers."""
        return self.precision.reduce_dtype or self.dtype

    @property
    def torch_dtype(self) -> torch.dtype:
        return torch_dtype(self.dtype)

    def to_dict(self) -> dict[str, Any]:
        """Return all settings of the run, defaults included, as dicts and lists that :meth:`from_dict` accepts."""
        data: dict[str, Any] = to_plain_data(self, KINDS)
        return data

    def to_yaml(self) -> str:
        """Return all settings of the run as YAML text, as stored in its ``scenario.yaml``."""
        return dump_settings(self.to_dict())

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Scenario:
        """Validate a run's settings, given as nested dicts and lists, and return them as a scenario.

        Raises:
            InputError: if the data is invalid. The message lists each bad key, its value and the expected value.
        """
        if isinstance(data, Mapping) and data.get(FORMAT_KEY) in range(FORMAT_VERSION + 1):  # the parsed `to_yaml`
            data = upgrade_settings(data)
        return validate_settings(cls, data)


def _check_budgets(value: tuple[float, ...] | str) -> tuple[float, ...] | str:
    if isinstance(value, tuple) and value and (1 not in value or len(value) < 2):
        raise ValueError(
            f"got {list(value)}; expected 'auto', or at least two multiples of steps, one of which is 1, such as "
            "[0.5, 1, 2]"
        )
    return value


#: The lengths of finished runs as multiples of ``steps``, or ``auto`` for those that enclose the target loss.
Budgets: TypeAlias = Annotated[tuple[PositiveFloat, ...] | Literal["auto"], AfterValidator(_check_budgets)]
#: The multiples of ``steps`` among which ``auto`` searches. They are close, because losses are interpolated linearly.
AUTO_BUDGETS = (0.125, 0.18, 0.25, 0.35, 0.5, 0.7, 1, 1.4, 2, 3)


def count_budgets(budgets: Budgets) -> int:
    """Return the number of lengths at which each point may be trained."""
    return len(AUTO_BUDGETS if budgets == "auto" else budgets)


class Sweep(Settings):
    """A grid of training runs, each a base configuration with some settings overridden.

    Attributes:
        base: the scenario to which the overrides are applied.
        methods: the methods to compare, each a label with overrides by dotted key, such as ``{"sign": {"wire.grads":
            "sign", "optimizer.lr": 0.001}}``. Each is combined with every combination of the values in ``over``.
        over: lists of values to sweep, by dotted key, such as ``{"optimizer.lr": [0.01, 0.02]}``.
        fixed: overrides by dotted key for every run. Unlike a value in ``base``, a fixed ``optimizer.lr`` also applies
            when ``over`` replaces the whole optimizer.
        name: part of the output folder's name.
        global_batch: the examples per step of all workers together. If set, it determines each run's
            ``workload.batch``, so that runs on different meshes train on the same data.
        at_size: a real model and cluster, on which every report also plans the methods (docs/studies.md).
        budgets: token budgets, as in :class:`simdist.StudySettings`, so that reports compare only finished runs.
    """

    name: FolderName = "sweep"
    base: Scenario
    methods: dict[Label, dict[str, Any]] = Field(default_factory=dict)
    over: dict[str, list[Any]] = Field(default_factory=dict)
    fixed: dict[str, Any] = Field(default_factory=dict)
    global_batch: PositiveInt | None = None
    at_size: RealSizeSettings | None = None
    budgets: Budgets = ()

    @field_validator("over")
    @classmethod
    def _has_values(cls, value: dict[str, list[Any]]) -> dict[str, list[Any]]:
        for key, values in value.items():
            if not values:
                raise ValueError(f"got no values for {key!r}; expected a list of at least one")
        return value

    @model_validator(mode="after")
    def _check_grid(self) -> Sweep:
        check_point_count(self.over, methods=len(self.methods), budgets=count_budgets(self.budgets))
        check_disjoint_keys(self.fixed, self.over)
        check_method_keys(self.methods, self.fixed, self.over)
        if self.budgets and "steps" in self.over:
            raise ValueError("budgets: got values for 'steps', which budgets multiply; expected only one of them")
        return self

    def to_yaml(self) -> str:
        """Return the base configuration and the grid of overrides as YAML text, which ``simdist sweep`` reads."""
        return dump_settings(to_plain_data(self, KINDS))


def torch_dtype(name: str) -> torch.dtype:
    """Return the ``torch.dtype`` with the given name."""
    dtype = getattr(torch, name)
    assert isinstance(dtype, torch.dtype)
    return dtype


def select_timed_rule(scenario: Scenario) -> Rule:
    """Return the optimizer that updates the parameters, and records the costs of the simulated device's kernels."""
    rule = set_run_length(scenario.optimizer.unwrap(), scenario.steps)
    if not scenario.compute.sheet.kernels:
        return rule
    runs_on_gpu = scenario.engine.device.startswith("cuda") and scenario.dtype != "float64"
    return run_gpu_kernels(rule) if runs_on_gpu else time_gpu_kernels(rule)


def check_machine(scenario: Scenario) -> None:
    """Raise InputError if the scenario requests a CUDA device and this machine has none."""
    if scenario.engine.device == "cuda" and not torch.cuda.is_available():
        raise InputError(
            "engine.device: got 'cuda', but torch finds no CUDA device here; "
            "expected 'cpu', or a machine with a GPU and a CUDA build of torch"
        )


def check_fits(scenario: Scenario, units: Sequence[Unit], *, network_built: bool = False) -> None:
    """Check that the scenario's network, device and optimizer settings are compatible with its workers and its model.

    Args:
        scenario: the scenario to validate.
        units: the model's FSDP units (see :class:`simdist._src.models.workload.Task`).
        network_built: skip the network check, because the caller has already built and thereby validated the network.

    Raises:
        InputError: if any of them are incompatible.
    """
    if not network_built:
        scenario.network.network(scenario.workers)
    scenario.compute.check(scenario.workers, [unit.name for unit in units])
    check_optimizer_fits(scenario, units)


def check_optimizer_fits(scenario: Scenario, units: Sequence[Unit]) -> None:
    """Raise InputError if the optimizer does not support the shape or sharding of a matrix in the FSDP ``units``."""
    mesh = scenario.mesh.shape.per_stage
    rule = scenario.optimizer.unwrap()
    for param in (param for unit in units for param in unit.params):
        if param.role == "matrix" and param.moves:
            placement = param.placement
            check_parameter(rule, placement.join_slices(param.shape), param.name, placement.restrict_mesh(mesh))
