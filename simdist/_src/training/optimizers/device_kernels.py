"""The dtype of Newton-Schulz under ``ns_dtype: auto``, which is bfloat16 on a GPU."""

from __future__ import annotations

from abc import ABC
from typing import TYPE_CHECKING, Literal

import torch

from simdist._src.training.optimizers.base import Rule


class DeviceKernels(Rule, ABC):
    """Base class for an optimizer with the setting ``ns_dtype``.

    A CPU that simulates a GPU times the GPU's kernel. It computes its own, so that no loss there depends on
    ``compute.device``.
    """

    if TYPE_CHECKING:  # each optimizer declares the field
        ns_dtype: Literal["auto", "same", "bfloat16"] = "auto"

    _is_timed_on_gpu: bool = False

    @property
    def _has_auto_kernel(self) -> bool:
        return self.ns_dtype == "auto"

    @property
    def _timed_dtype(self) -> torch.dtype | None:
        """The dtype in which the iteration is timed, or None for that in which it runs."""
        return torch.bfloat16 if self._has_auto_kernel and self._is_timed_on_gpu else None


def time_gpu_kernels(rule: Rule) -> Rule:
    """Return the optimizer for a simulated GPU, which records the costs of the GPU's kernels."""
    if not (isinstance(rule, DeviceKernels) and rule._has_auto_kernel):
        return rule
    timed = rule.model_copy()
    timed._is_timed_on_gpu = True
    return timed


def run_gpu_kernels(rule: Rule) -> Rule:
    """Return the optimizer for parameters on a GPU, which runs the kernel that a simulation times."""
    if not (isinstance(rule, DeviceKernels) and rule._has_auto_kernel):
        return rule
    return rule.model_copy(update={"ns_dtype": "bfloat16"})
