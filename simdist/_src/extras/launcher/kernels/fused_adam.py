"""The stand-in for DeepSpeed's ``fused_adam`` extension, which a configuration with Adam or AdamW compiles for CUDA."""

from __future__ import annotations

import math
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.kernels.importer import StandInFinder
from simdist._src.extras.launcher.rank.operator_bytes import count_bytes
from simdist._src.extras.launcher.rank.operator_counter import OperatorCounter, count_fused_kernel


def provide_fused_adam(finder: StandInFinder) -> None:
    """Make DeepSpeed's ``FusedAdam`` load :func:`update_with_adam` instead of building its extension."""

    def replace_builder(module: Any) -> None:
        extension = SimpleNamespace(multi_tensor_adam=update_with_adam)
        module.FusedAdamBuilder = lambda: SimpleNamespace(load=lambda: extension)

    finder.patches["deepspeed.ops.adam.fused_adam"] = replace_builder


def update_with_adam(chunk_size: int, overflow: Tensor, tensors: Sequence[list[Tensor]], *settings: Any) -> None:
    """Apply Adam in place and without temporaries, given the lists of gradients, weights and both moments."""
    lr, beta1, beta2, eps, step, decouples_decay, corrects_bias, decay = settings
    grads, params, means, squares = tensors
    update = torch._fused_adamw_ if decouples_decay else torch._fused_adam_
    options = {"lr": lr, "beta1": beta1, "beta2": beta2, "eps": eps, "weight_decay": decay}
    count_fused_kernel(sum(map(count_bytes, grads)) + 2 * sum(map(count_bytes, params + means + squares)), ())
    with torch.no_grad(), OperatorCounter.pause():
        steps = [torch.tensor(step if corrects_bias else math.inf, dtype=torch.float32)] * len(params)
        update(params, grads, means, squares, [], steps, amsgrad=False, maximize=False, **options)
