"""The ``optimizer`` setting: either a name, or a mapping with a name and hyperparameters."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from pydantic import BeforeValidator, SerializeAsAny

from simdist._src.base.settings import Coerced
from simdist._src.base.settings.named_config import ComponentKind
from simdist._src.training.optimizers.base import Rule, optimizers
from simdist._src.training.optimizers.torch_bridge.adapter import wrap_if_torch_optimizer

OPTIMIZER = ComponentKind(
    optimizers, Rule, "simdist._src.training.optimizers", adapt=wrap_if_torch_optimizer, adapts="torch.optim.Optimizer"
)
OptimizerSetting: TypeAlias = Annotated[Coerced[SerializeAsAny[Rule]], BeforeValidator(OPTIMIZER.instantiate)]
