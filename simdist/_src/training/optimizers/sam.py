"""Sharpness-aware minimization (Foret et al., arXiv 2010.01412) around any other optimizer.

This module holds the settings. A job trains with the base optimizer, and runs the second pass as its gradient rule
(:class:`simdist._src.training.parallelism.local_step.SharpnessAware`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

from pydantic import Field, ValidationInfo, field_validator, model_validator
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat, is_built_in
from simdist._src.base.settings.named_config import make_validation_error, to_plain_data
from simdist._src.base.settings.registry import has_import_path
from simdist._src.training.optimizers.base import MeshShape, Rule, Stack, optimizers
from simdist._src.training.optimizers.config import OPTIMIZER
from simdist._src.worker.program import Worker

#: Settings of the base optimizer that are kept next to ``base``, where sweeps and tuning expect them.
_SHARED_KEYS = ("lr", "weight_decay")


@optimizers.register("sam")
class SAM(Rule):
    """SAM: any optimizer, with the gradient taken after an ascent step on the same batch (arXiv 2010.01412).

    For the gradient g at x, ``base`` receives the gradient at ``x + radius g / ||g||``. Gradient clipping applies to
    the second gradient.

    The ascent follows the averaged gradient, so the result does not depend on the mesh. Replicas follow their own
    gradients instead if they take local steps, or if ``base`` synchronizes them, as Dion does. So do the workers of
    ``async_server``.

    Bytes: Forward, backward and their communication run twice per step, and the shards all-reduce one scalar for the
    norm.

    Checked against: pytorch_optimizer (``tests/training/optimizers/test_sam.py``).

    Attributes:
        radius: length of the ascent step (rho).
        base: name of the optimizer that updates the parameters, or a mapping with its name and settings, such as
            ``{name: sgd, momentum: 0.9}``. It uses ``lr`` and ``weight_decay``.
    """

    name: str = "sam"
    radius: PositiveFloat = 0.05
    base: dict[str, Any] = Field(default={"name": "sgd"})

    def __hash__(self) -> int:
        return hash((self.lr, self.weight_decay, self.radius, self.base["name"]))

    @model_validator(mode="before")
    @classmethod
    def _lift_shared_keys(cls, data: Any) -> Any:
        """Accept a name or an instance as ``base``, and shared settings inside it."""
        base = data.get("base") if isinstance(data, dict) else None
        if isinstance(base, Rule):
            plain = to_plain_data(base, [OPTIMIZER])
            base = {key: plain[key] for key in plain if key == "name" or key in base.model_fields_set}
        elif isinstance(base, str):
            base = {"name": base}
        if not isinstance(base, Mapping):
            return data
        shared = {key: base[key] for key in _SHARED_KEYS if key in base}
        for key, value in shared.items():
            if data.get(key, value) != value:
                message = f"got {value!r}, but {key} next to base is {data[key]!r}; expected only the latter"
                raise make_validation_error(cls.__name__, f"base.{key}", value, message)
        return {**data, **shared, "base": {key: value for key, value in base.items() if key not in shared}}

    @field_validator("base")
    @classmethod
    def _check_base(cls, base: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        rule = OPTIMIZER.instantiate({**base, "lr": 1.0, **{k: info.data[k] for k in _SHARED_KEYS if k in info.data}})
        # Every key is saved, so that a changed default cannot alter a stored run. Imported code keeps only the given
        # keys, because runs are compared without loading it.
        plain = to_plain_data(rule, [OPTIMIZER])
        if has_import_path(plain) or not is_built_in(rule):
            plain = to_plain_data(base, [OPTIMIZER])
        # The name of a class from a user's file becomes absolute, so that a saved scenario works from any directory.
        return {**{key: plain[key] for key in plain if key not in _SHARED_KEYS}, "name": OPTIMIZER.name(rule)}

    def unwrap(self) -> Rule:
        rule: Rule = OPTIMIZER.instantiate({**self.base, **{key: getattr(self, key) for key in _SHARED_KEYS}})
        return rule

    @property
    def ascent_radius(self) -> float:
        return self.radius

    @property
    def cycle(self) -> int:
        return self.unwrap().cycle

    @property
    def has_modes(self) -> bool:
        return self.unwrap().has_modes

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        self._reject()

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> Any:
        self._reject()

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, Any]:
        self._reject()

    def _reject(self) -> NoReturn:
        raise InputError(
            f"got {self.name!r} where no second gradient can be computed, such as in schedule.outer; expected it only "
            f"as the scenario's optimizer, or {self.base['name']!r} instead"
        )
