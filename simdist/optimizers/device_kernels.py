"""Kernels that an optimizer selects by device, such as Newton-Schulz in bfloat16 on a GPU."""

from __future__ import annotations

from abc import ABC
from typing import Any, ClassVar, NamedTuple

from simdist.optimizers.base import Rule


class KernelChoice(NamedTuple):
    """A setting, and the values that its ``auto`` stands for. They give the same update up to rounding."""

    key: str
    cpu: str
    gpu: str


NS_DTYPE = KernelChoice("ns_dtype", cpu="same", gpu="bfloat16")


class DeviceKernels(Rule, ABC):
    """Base class for an optimizer with a setting whose default, ``auto``, selects the kernel that suits the device.

    A simulated GPU is timed with its own kernel. The values come from the CPU's kernel, so that no loss depends on
    ``compute.device``.
    """

    _kernel_choice: ClassVar[KernelChoice]
    _is_timed_on_gpu: bool = False

    @property
    def _has_auto_kernel(self) -> bool:
        return bool(getattr(self, self._kernel_choice.key) == "auto")

    @property
    def _computed_kernel(self) -> Any:
        return self._kernel_choice.cpu if self._has_auto_kernel else getattr(self, self._kernel_choice.key)

    @property
    def _timed_kernel(self) -> Any:
        return self._kernel_choice.gpu if self._has_auto_kernel and self._is_timed_on_gpu else self._computed_kernel


def time_gpu_kernels(rule: Rule) -> Rule:
    """Return the optimizer for a simulated GPU, which records the costs of the GPU's kernels."""
    if not (isinstance(rule, DeviceKernels) and rule._has_auto_kernel):
        return rule
    timed = rule.model_copy()
    timed._is_timed_on_gpu = True
    return timed


def run_gpu_kernels(rule: Rule) -> Rule:
    """Return the optimizer for a real job on GPUs, which runs the kernels that its simulation timed."""
    if not (isinstance(rule, DeviceKernels) and rule._has_auto_kernel):
        return rule
    return rule.model_copy(update={rule._kernel_choice.key: rule._kernel_choice.gpu})
