"""The ``optimizer`` setting: either a name, or a mapping with a name and hyperparameters."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from pydantic import BeforeValidator, SerializeAsAny

from simdist.optimizers.base import Rule, optimizers
from simdist.optimizers.torch_bridge.adapter import wrap_if_torch_optimizer
from simdist.settings import Coerced
from simdist.settings.named_config import ComponentKind

OPTIMIZER = ComponentKind(
    optimizers, Rule, "simdist.optimizers", adapt=wrap_if_torch_optimizer, adapts="torch.optim.Optimizer"
)
OptimizerSetting: TypeAlias = Annotated[Coerced[SerializeAsAny[Rule]], BeforeValidator(OPTIMIZER.instantiate)]
