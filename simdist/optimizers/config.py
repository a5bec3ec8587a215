"""The ``optimizer`` setting: either a name, or a mapping with a name and hyperparameters."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from pydantic import BeforeValidator, SerializeAsAny

from simdist.named_config import Kind
from simdist.optimizers.base import Rule, optimizers
from simdist.optimizers.torch_bridge.adapter import adapted
from simdist.settings import Taking

OPTIMIZER = Kind(optimizers, Rule, "simdist.optimizers", adapt=adapted, adapts="torch.optim.Optimizer")
OptimizerSetting: TypeAlias = Annotated[Taking[SerializeAsAny[Rule]], BeforeValidator(OPTIMIZER.choose)]
