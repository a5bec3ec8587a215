"""Adapter that wraps a ``torch.optim.Optimizer`` class given by import path, e.g. ``pytorch_optimizer:AdaBelief``.

The class is used unmodified. At every step, each parameter gets a new instance, restored from a snapshot of the
previous one (``torch_bridge/state.py``). The state is therefore explicit and nothing is mutated in place.

There are two ways to run on a sharded mesh (``runs_on``):

- ``shards``, for elementwise optimizers: this worker's rows of a batch of same-shape parameters are stepped as one
  tensor, with no communication.
- ``gathered``, which is correct for every class: the gradient is all-gathered, ``(F-1)/F m n`` elements per m x n
  matrix and worker over F shards (``(F-1) rows n`` including padding). Every worker steps the full unpadded matrix,
  holds its full state, and keeps its own rows. The parameters are all-gathered only in the first step (with the
  ``wire.params`` codec, which rounds the initial values) and tracked locally afterward. With ``gather_parameters`` they
  are all-gathered at every step.

Because each parameter has its own instance, statistics that normally span all parameters (the step size of D-Adaptation
and Prodigy, a global clipping norm) are computed per parameter. For a single matrix the result matches the original
class. For a model it is a per-tensor variant, identical on every mesh and engine.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import AfterValidator, ConfigDict, Field, ValidationError, create_model, field_validator, model_validator
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeFloat, PositiveFloat
from simdist._src.base.settings.registry import get_import_path
from simdist._src.training.optimizers.base import MeshShape, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import AdamSettings, MomentOrder, MomentTransform
from simdist._src.training.optimizers.spectral import OptionalAuxiliary
from simdist._src.training.optimizers.torch_bridge.distributed_step import (
    TorchState,
    count_state_bytes,
    eval_params_gathered,
    eval_params_on_shards,
    run_gathered,
    run_on_shards,
)
from simdist._src.training.optimizers.torch_bridge.elementwise import (
    ELEMENTWISE,
    SURVEYED_PACKAGES,
    is_elementwise,
    short_import_path,
)
from simdist._src.training.optimizers.torch_bridge.functional_step import copy_options, has_modes, isolate_rng
from simdist._src.training.optimizers.torch_bridge.moments import (
    average_torch_moments,
    bound_torch_moments,
    transform_torch_moments,
)
from simdist._src.training.optimizers.torch_bridge.probe import measure_sharding_error, probe_optimizer
from simdist._src.training.optimizers.torch_bridge.resharding import reshard_torch_state
from simdist._src.training.optimizers.torch_bridge.signature import Signature, inspect_optimizer
from simdist._src.worker.program import Worker
from simdist._src.worker.program.state_serialization import DynamicState


class TorchOptimizer(Rule):
    """A wrapped torch optimizer. The keyword arguments of the torch class become additional fields.

    ``weight_decay`` is passed only for hidden matrices, and the torch class defines its effect. ``lr`` follows
    ``lr_schedule``; any other rates stay constant. A class with ``train()`` and ``eval()`` (schedule-free, SPlus) steps
    in train mode and is validated and saved in eval mode.

    Attributes:
        runs_on: step each worker's ``shards`` locally (elementwise optimizers only), or step ``gathered`` full tensors.
            Null selects ``shards`` for the classes in
            :data:`simdist._src.training.optimizers.torch_bridge.elementwise.ELEMENTWISE` and ``gathered`` otherwise.
            For a custom class, ``shards`` is tested on small matrices and rejected if the results differ; that check
            can miss behavior that starts late in training.
        gather_parameters: all-gather the parameters at every step, which doubles the traffic. Needed for schedules that
            modify parameters between steps. Applies only to ``gathered`` on a sharded mesh. Built-in schedules turn it
            on; classes with ``eval()`` do not support it.
        auxiliary: AdamW for embeddings, head and vectors, so that the torch class updates only hidden matrices. Its
            ``lr`` follows this optimizer's unless it is set. Null gives all parameters to the torch class.
        group: extra keys for the parameter group, such as ``use_muon: true``.
        kwargs: extra arguments for a class that accepts ``**kwargs``; passed on without validation.
        base: inner optimizer of a wrapper such as Lookahead: its ``name`` and its arguments other than ``lr``.
    """

    model_config = ConfigDict(allow_inf_nan=True)  # some classes have infinite defaults

    runs_on: Literal["shards", "gathered"] | None = None
    gather_parameters: bool = False
    auxiliary: OptionalAuxiliary = None
    group: dict[str, Any] = Field(default_factory=dict)
    kwargs: dict[str, Any] = Field(default_factory=dict)
    base: dict[str, Any] | None = None

    torch_class: ClassVar[type[Optimizer]]
    signature: ClassVar[Signature]
    _declares_work: ClassVar[bool] = True

    def __hash__(self) -> int:
        # Arguments can be unhashable dicts, but equal settings have equal reprs.
        return hash(repr(self))

    @field_validator("kwargs")
    @classmethod
    def _check_kwargs(cls, value: dict[str, Any]) -> dict[str, Any]:
        if value and not cls.signature.open:
            raise ValueError(f"got {value!r}, but {cls.__name__} takes no **kwargs; expected only its named arguments")
        named = sorted(value.keys() & cls.signature.arguments.keys())
        if named:
            raise ValueError(
                f"got {', '.join(named)}; expected named arguments of the class next to 'kwargs', not inside it"
            )
        return value

    @field_validator("base")
    @classmethod
    def _check_base(cls, value: dict[str, Any] | None) -> dict[str, Any] | None:
        if cls.signature.wraps != (value is not None):
            expected = "a mapping such as {name: torch.optim:SGD, momentum: 0.9}" if cls.signature.wraps else "null"
            raise ValueError(f"got {value!r} for {cls.__name__}; expected {expected}")
        return value

    @model_validator(mode="after")
    def _probe(self) -> TorchOptimizer:
        with torch.device("cpu"):  # Settings are validated in the user's code, which may have another default.
            probe_optimizer(self, 2)
        if self.gather_parameters and self.on_shards:
            raise InputError(
                f"got optimizer.gather_parameters true for {self.title}, which runs on shards and gathers "
                "nothing; expected false, or runs_on 'gathered'"
            )
        if self.gather_parameters and self.has_modes:
            raise InputError(
                f"got optimizer.gather_parameters true for {self.title}, whose eval() needs the full parameters after "
                "the step, and these are kept only when gather_parameters is off; expected false"
            )
        if self.runs_on == "shards":
            with torch.device("cpu"):
                _check_shards(self)
        return self

    @property
    def title(self) -> str:
        """Name of the torch class, used in messages and compute labels."""
        return self.torch_class.__name__

    @property
    def on_shards(self) -> bool:
        """Whether each worker steps its own rows without communication."""
        if self.runs_on is None:
            plain = self.base is None and not self.group and not self.kwargs
            return plain and is_elementwise(self.torch_class, self.arguments(self.weight_decay))
        return self.runs_on == "shards"

    @property
    def matrix_decay(self) -> float:
        return self.weight_decay or (0.0 if self.base is None else build_inner_optimizer(self).matrix_decay)

    @property
    def has_modes(self) -> bool:
        """Whether the torch class has ``train()`` and ``eval()`` modes with different parameters."""
        return has_modes(self.torch_class)

    def supports_shard_dim(self, shape: tuple[int, ...], dim: int) -> bool:
        return self.on_shards

    def allow_external_updates(self, shards: int) -> Rule:
        keeps_copy = shards > 1 and not (self.on_shards or self.has_modes)
        return self.model_copy(update={"gather_parameters": True}) if keeps_copy else self

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" or self.auxiliary is None else self.auxiliary

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        try:
            with isolate_rng(0, torch.device("cpu")):
                self.make(Parameter(torch.zeros(shape)), self.matrix_decay)
            probe_optimizer(self, len(shape))
        except InputError as error:
            hint = (
                ""
                if self.auxiliary
                else "; or set optimizer.auxiliary=adamw to use AdamW for everything except hidden matrices"
            )
            raise InputError(
                f"parameter {name!r} of shape {shape}: {error}{hint if len(shape) != 2 else ''}"
            ) from error

    def arguments(self, decay: float) -> dict[str, Any]:
        """Return the constructor arguments that differ from the class's defaults, with weight decay ``decay``.

        Raises:
            InputError: if ``decay`` is nonzero and the class has no weight decay.
        """
        values = {key: getattr(self, key) for key in self.signature.arguments}
        if "weight_decay" in values:
            values["weight_decay"] = decay
        elif decay:
            raise InputError(
                f"got a weight decay of {decay:g} for parameters updated by {self.title}, which has no weight decay; "
                "expected 0"
            )
        defaults = {key: argument.default for key, argument in self.signature.arguments.items()}
        return copy_options({**{k: v for k, v in values.items() if v != _freeze(defaults[k])}, **self.kwargs})

    def make(self, p: Parameter, decay: float) -> Optimizer:
        """Construct the torch optimizer for the single parameter ``p``, with weight decay ``decay``.

        Raises:
            InputError: if the constructor raises.
        """
        if self.base is None:
            params: Any = [{"params": [p], **copy_options(self.group)}]
            arguments = self.arguments(decay)
        else:
            # The decay goes to whichever of the wrapper and the inner optimizer has a weight decay configured.
            inner = build_inner_optimizer(self)
            params = inner.make(p, decay if not self.weight_decay else inner.matrix_decay if decay else 0.0)
            arguments = self.arguments(decay if self.weight_decay else 0.0)
        try:
            return self.torch_class(params, **arguments)
        except Exception as error:  # third-party constructors can raise anything
            if self.base is None and not self.group:
                with suppress(Exception):  # retry for classes without parameter groups
                    return self.torch_class([p], **arguments)
            raise InputError(f"{self.title} rejected its arguments: {type(error).__name__}: {error}") from error

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> TorchState:
        return TorchState(0, DynamicState())

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, TorchState]:
        run = run_on_shards if self.on_shards else run_gathered
        return await run(self, stack, x, grad, state, lr, worker)

    def evaluated(self, stack: Stack, x: Tensor, state: Any, worker: Worker) -> Tensor:
        if not self.has_modes:
            return x
        get_params = eval_params_on_shards if self.on_shards else eval_params_gathered
        return get_params(self, stack, x, state, worker)

    def state_bytes(self, state: Any, worker: Worker) -> float:
        return count_state_bytes(state)

    @property
    def adam_settings(self) -> AdamSettings | None:
        values = self.model_dump()
        decoupled = self.torch_class is torch.optim.AdamW or (
            self.torch_class is torch.optim.Adam and not self.weight_decay
        )
        if not decoupled or values["amsgrad"] or values["maximize"] or self.group:
            return None
        return AdamSettings(values["betas"], values["eps"])

    async def average_moments(
        self, stack: Stack, state: Any, moments: Mapping[str, MomentOrder], worker: Worker
    ) -> TorchState:
        return await average_torch_moments(stack, state, moments, worker, self.on_shards)

    async def transform_moments(self, stack: Stack, state: Any, transform: MomentTransform) -> TorchState:
        return await transform_torch_moments(stack, state, self.describe_moments(), transform, self.on_shards)

    def bound_moments(self, state: Any) -> TorchState:
        return bound_torch_moments(self, state)

    def reshard_state(self, saved: Sequence[Any], old: Stack, new: Stack, x: Sequence[Tensor]) -> list[Any]:
        return reshard_torch_state(self, saved, old, new, x)

    def __reduce__(self) -> Any:
        return _rebuilt, (self.name, {key: getattr(self, key) for key in type(self).model_fields})


def _check_shards(rule: TorchOptimizer) -> None:
    """Reject ``runs_on: shards`` for a class that is known, or found by trial steps, not to be elementwise."""
    path = short_import_path(rule.torch_class)
    if path.partition(":")[0] in SURVEYED_PACKAGES and path not in ELEMENTWISE:
        raise InputError(
            f"got optimizer.runs_on 'shards' for {path}, which is not listed as elementwise in "
            "simdist/_src/training/optimizers/torch_bridge/elementwise.py; expected 'gathered' or null"
        )
    difference = measure_sharding_error(rule)
    if not difference < 1e-9:
        raise InputError(
            f"got optimizer.runs_on 'shards' for {rule.title}, which is not elementwise: on small test matrices its "
            f"sharded and unsharded results differ by {difference:.1e}; expected 'gathered' or null"
        )


@lru_cache(maxsize=256)
def build_inner_optimizer(rule: TorchOptimizer) -> TorchOptimizer:
    """Build the inner optimizer of a wrapper such as Lookahead from the ``base`` setting.

    Raises:
        InputError: if ``base`` does not describe a supported torch optimizer.
    """
    arguments = dict(rule.base or {})
    base_class = optimizers.get(arguments.pop("name", None))
    inner = wrap_if_torch_optimizer(base_class)
    if inner is None:
        raise InputError(f"got base {rule.base!r}; expected the import path of a torch optimizer as its name")
    if has_modes(inner.torch_class):
        raise InputError(
            f"got base {rule.base!r}, which has train() and eval() modes, but {rule.title} does not switch the mode "
            "of its inner optimizer; expected an optimizer without modes"
        )
    known = [*inner.signature.arguments, "group", "kwargs", "base"]
    for key in arguments:
        if key not in known or key == "lr":
            raise InputError(f"base.{key}: got an unknown key; expected {', '.join(known)} (set lr next to base)")
    try:
        return inner.model_validate({**arguments, "lr": rule.lr})
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"]))
        raise InputError(f"base.{where}: got {first['input']!r}; {first['msg']}") from None


def wrap_if_torch_optimizer(found: Any) -> type[TorchOptimizer] | None:
    """Return a :class:`TorchOptimizer` subclass that wraps the argument if it is a torch optimizer class, else None.

    Raises:
        InputError: if the torch class is unsupported.
    """
    return wrap_torch_optimizer(found) if inspect.isclass(found) and issubclass(found, Optimizer) else None


_RULES: dict[type[Optimizer], type[TorchOptimizer]] = {}


def wrap_torch_optimizer(torch_class: type[Optimizer]) -> type[TorchOptimizer]:
    """Create a :class:`TorchOptimizer` subclass whose fields are the keyword arguments of ``torch_class``.

    >>> wrap_torch_optimizer(torch.optim.NAdam)(lr=0.002, betas=(0.9, 0.99)).on_shards
    True

    Raises:
        InputError: if the torch class is unsupported.
    """
    if torch_class in _RULES:
        return _RULES[torch_class]
    signature, path = inspect_optimizer(torch_class), _path(torch_class)
    fields: dict[str, Any] = {"name": (str, path), "weight_decay": (_NoDecay, 0.0)}
    for key, argument in signature.arguments.items():
        if hasattr(TorchOptimizer, key) or key in TorchOptimizer.model_fields.keys() - {"lr", "weight_decay"}:
            raise InputError(
                f"got the torch optimizer {path}, whose argument {key!r} clashes with a name that simdist uses; "
                "expected a subclass that renames the argument"
            )
        default = ... if argument.required else _freeze(argument.default)
        fields[key] = (Annotated[argument.annotation, AfterValidator(_freeze)], default)
    lr_argument = signature.arguments.get("lr")
    fields["lr"] = (
        PositiveFloat,
        lr_argument.default if lr_argument and isinstance(lr_argument.default, (int, float)) else ...,
    )
    if "weight_decay" in signature.arguments:
        fields["weight_decay"] = (NonNegativeFloat, fields["weight_decay"][1] or 0.0)
    wrapper = create_model(torch_class.__name__, __base__=TorchOptimizer, __module__=torch_class.__module__, **fields)
    # Give the wrapper the same import path as the torch class.
    wrapper.__module__ = torch_class.__module__ if ".py:" in path else path.rpartition(":")[0]
    wrapper.__qualname__ = torch_class.__qualname__
    wrapper.__doc__ = f"{path} wrapped as a simdist optimizer."
    wrapper.torch_class, wrapper.signature = torch_class, signature
    # The torch class steps each parameter separately or is elementwise, so no trial updates need to confirm this.
    wrapper.count_smallest_batch = TorchOptimizer.count_smallest_batch  # type: ignore[method-assign] # a declaration
    _RULES[torch_class] = wrapper
    return wrapper


def _path(torch_class: type[Optimizer]) -> str:
    """Return the shortest import path of a class, or ``file.py:Name`` for a class from a user's file."""
    short = short_import_path(torch_class)
    package, _, name = short.partition(":")
    path = get_import_path(torch_class)
    return short if ".py:" not in path and getattr(sys.modules.get(package), name, None) is torch_class else path


def _no_decay(value: float) -> float:
    if value:
        raise ValueError(f"got {value!r}, but this class takes no weight_decay; expected 0")
    return value


_NoDecay = Annotated[float, AfterValidator(_no_decay)]


def _freeze(value: Any) -> Any:
    """Recursively convert lists to tuples, which torch optimizers expect and which are immutable."""
    if isinstance(value, (list, tuple)):
        return tuple(_freeze(item) for item in value)
    return {key: _freeze(item) for key, item in value.items()} if isinstance(value, dict) else value


def _rebuilt(name: str, values: dict[str, Any]) -> TorchOptimizer:
    """Rebuild a wrapped optimizer when unpickling."""
    wrapper = wrap_if_torch_optimizer(optimizers.get(name))
    assert wrapper is not None
    return wrapper.model_construct(**values)
