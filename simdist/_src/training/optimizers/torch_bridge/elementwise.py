"""Table of the torch optimizers that are elementwise and can therefore run on shards without communication.

Classes that are not listed run on gathered tensors, which is correct for every class.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.optim import Optimizer

#: Maps each class to the argument values under which it is elementwise. Based on the sources of torch 2.13 and
#: pytorch_optimizer 4.1; tests/training/optimizers/test_torch_optimizer_table.py verifies every entry.
ELEMENTWISE: dict[str, dict[str, Any]] = {
    "torch.optim:ASGD": {},
    "torch.optim:Adadelta": {},
    "torch.optim:Adagrad": {},
    "torch.optim:Adam": {},
    "torch.optim:AdamW": {},
    "torch.optim:Adamax": {},
    "torch.optim:NAdam": {},
    "torch.optim:RAdam": {},
    "torch.optim:RMSprop": {},
    "torch.optim:Rprop": {},
    "torch.optim:SGD": {},
    "pytorch_optimizer:ADOPT": {},
    "pytorch_optimizer:AccSGD": {},
    "pytorch_optimizer:AdEMAMix": {},
    "pytorch_optimizer:AdaBelief": {},
    "pytorch_optimizer:AdaBound": {},
    "pytorch_optimizer:AdaDelta": {},
    "pytorch_optimizer:AdaMax": {},
    "pytorch_optimizer:AdaMod": {},
    "pytorch_optimizer:AdaPNM": {},
    "pytorch_optimizer:AdaSmooth": {},
    "pytorch_optimizer:AdamC": {},
    "pytorch_optimizer:AdamG": {},
    "pytorch_optimizer:Adan": {"max_grad_norm": 0.0},
    "pytorch_optimizer:AggMo": {},
    "pytorch_optimizer:Ano": {},
    "pytorch_optimizer:BCOS": {},
    "pytorch_optimizer:DiffGrad": {},
    "pytorch_optimizer:DualAdam": {},
    "pytorch_optimizer:EXAdam": {},
    "pytorch_optimizer:FOCUS": {},
    "pytorch_optimizer:FTRL": {},
    "pytorch_optimizer:Grams": {},
    "pytorch_optimizer:GrokFastAdamW": {},
    "pytorch_optimizer:Kate": {},
    "pytorch_optimizer:LaProp": {},
    "pytorch_optimizer:Lion": {},
    "pytorch_optimizer:MADGRAD": {},
    "pytorch_optimizer:MSVAG": {},
    "pytorch_optimizer:PAdam": {},
    "pytorch_optimizer:PID": {},
    "pytorch_optimizer:PNM": {},
    "pytorch_optimizer:QHAdam": {},
    "pytorch_optimizer:QHM": {},
    "pytorch_optimizer:RAdam": {},
    "pytorch_optimizer:SGDW": {},
    "pytorch_optimizer:SRMM": {},
    "pytorch_optimizer:ScheduleFreeAdamW": {},
    "pytorch_optimizer:ScheduleFreeRAdam": {},
    "pytorch_optimizer:ScheduleFreeSGD": {},
    "pytorch_optimizer:SignSGD": {},
    "pytorch_optimizer:SimplifiedAdEMAMix": {},
    "pytorch_optimizer:Tiger": {},
    "pytorch_optimizer:VSGD": {},
    "pytorch_optimizer:Yogi": {},
}

#: Packages that the table covers completely: their unlisted classes are, or may be, not elementwise.
SURVEYED_PACKAGES = ("torch.optim", "pytorch_optimizer")


def short_import_path(torch_class: type[Optimizer]) -> str:
    """Return ``package:Name`` for a class, omitting the submodule that defines it.

    >>> import torch
    >>> short_import_path(torch.optim.NAdam)
    'torch.optim:NAdam'
    """
    module = torch_class.__module__
    package = "torch.optim" if f"{module}.".startswith("torch.optim.") else module.partition(".")[0]
    return f"{package}:{torch_class.__qualname__}"


def is_elementwise(torch_class: type[Optimizer], arguments: Mapping[str, Any]) -> bool:
    """Return whether the class is known to be elementwise with these arguments.

    Args:
        arguments: keyword arguments passed to the constructor; omitted ones take the class's defaults.
    """
    needed = ELEMENTWISE.get(short_import_path(torch_class))
    return needed is not None and all(arguments.get(key, value) == value for key, value in needed.items())
