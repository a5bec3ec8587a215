"""The choice of a run's compute profile among the methods in a file of ``simdist measure``.

Methods are matched by their settings and not by their labels, so that no run gets the times of another model.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from pydantic import Field

from simdist._src.base.errors import InputError
from simdist._src.clock.timing.compute.codec_times import FREE_CODEC_TIMES
from simdist._src.clock.timing.compute.profiles import ProfileFile
from simdist._src.clock.timing.compute.roofline import OPTIMIZER, ComputeModel
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.runs.scenario.timing_config import Conditions, HasTimingConfig
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.migration.steps import upgrade_settings

#: The keys that determine a worker's passes and its update, and those among them that only change values.
_PASSES = re.compile(
    r"workload\..*|precision\.(param_dtype|matmul)|privacy\..*|dtype|accumulate|activation_checkpointing"
    r"|mesh\.(tensor|experts)"
)
_UPDATE = re.compile(r"(optimizer|schedule|compression|wire)\..*|mesh\.(replicas|shards)")
_VALUES = re.compile(r".*\.(lr|weight_decay|betas?|mu|momentum|eps|seed|validation\w*|corpus|partition)(\..*)?")
#: Plans choose these themselves, and the method stays the same.
_LAYOUT = re.compile(r"mesh\..*|.*_dtype")
_CASTS = {None, "fp32", "bf16", "fp16"}


class ProfiledConditions(Conditions):
    """The timing settings of a recorded run, with the :func:`describe_work` of its scenario."""

    work: tuple[tuple[str, str], ...] = Field(default=(), exclude=True)

    def to_dict(self) -> Mapping[str, Any]:
        return {key: value for key, value in super().to_dict().items() if key != "work"}


def describe_work(scenario: Mapping[str, Any]) -> tuple[tuple[str, str], ...]:
    """Return the settings that a compute profile depends on. Paths lose their folders, which differ between hosts."""
    return tuple(
        (key, re.split(r"[/:]", str(value))[-1])
        for key, value in flatten_config(scenario).items()
        if value is not None and (_PASSES.fullmatch(key) or _UPDATE.fullmatch(key)) and not _VALUES.fullmatch(key)
    )


def find_work(timed: HasTimingConfig) -> tuple[tuple[str, str], ...]:
    """Return :func:`describe_work` of a scenario or of its timing settings; nothing if it has no profile."""
    if isinstance(timed, ProfiledConditions):
        return timed.work
    return describe_work(getattr(timed, "to_dict", dict)()) if timed.compute.profile else ()


def apply_profile(model: ComputeModel, file: ProfileFile, timed: HasTimingConfig) -> ComputeModel:
    """Return ``model`` with the times of the method in ``file`` that is closest to ``timed``, and warn if they differ.

    Raises:
        InputError: if no method has the same passes, or they ran on another device.
    """
    own = dict(find_work(timed))
    candidates = [
        (_compare(own, dict(describe_work(upgrade_settings(method.scenario)))), method)
        for method in file.methods.values()
    ]
    (passes, optimizer, method, layout, _), closest = min(candidates, key=lambda pair: [*map(len, pair[0])])
    if passes:
        raise InputError(
            f"compute.profile: {file.path} was measured with {', '.join(passes[:3])}; expected the same model and "
            "batch. Measure these with `simdist measure --profile-only`, or --set compute.profile=null"
        )
    if other_device := _describe_other_device(closest.scenario, timed.compute):
        raise InputError(
            f"compute.profile: {file.path} was measured {other_device}, but the simulated device is "
            f"{timed.compute.device}; expected the same device. Set compute.device, or --set compute.profile=null to "
            "estimate the compute times"
        )
    seconds = closest.seconds
    if differences := optimizer or [*method, *layout][:3]:
        result = f"that update is estimated for {timed.compute.device}" if optimizer else "the times may be off"
        warnings.warn(f"compute.profile: measured with {', '.join(differences)}, so {result}", stacklevel=1)
    if optimizer:
        seconds = {key: value for key, value in seconds.items() if key[0] != OPTIMIZER}
    # A measured update includes its own codecs, but not those of another method.
    codecs = model.codecs if optimizer or method else FREE_CODEC_TIMES
    return replace(model, profile=seconds, is_mean_profile=True, codecs=codecs, profiled_flops=closest.forward_flops)


def _describe_other_device(measured: Mapping[str, Any], compute: ComputeSettings) -> str:
    """Return where a scenario was measured, unless that can be the simulated device."""
    settings = flatten_config(measured)
    is_gpu = bool(compute.sheet.kernels)
    if settings.get("engine.device") == "cpu":
        return "on a CPU (cpu-core)" if is_gpu else ""
    stated = settings.get("compute.device")
    return "" if stated == compute.device else f"on a GPU, for compute.device={stated}"


def _compare(own: Mapping[str, str], other: Mapping[str, str]) -> list[list[str]]:
    """Describe the differences between two descriptions of work, in five groups of falling importance."""
    passes, optimizer, method, layout, negligible = groups = [list[str]() for _ in range(5)]
    for key in (key for key in {**own, **other} if own.get(key) != other.get(key)):
        if _PASSES.fullmatch(key):
            group = passes
        elif key == "optimizer.name":
            group = optimizer
        elif key.startswith("wire.") and {own.get(key), other.get(key)} <= _CASTS:
            group = layout if key == "wire.params" else negligible  # the passes run in the dtype of wire.params
        else:
            group = layout if _LAYOUT.fullmatch(key) else method
        group.append(f"{key}={other.get(key, 'null')} instead of {own.get(key, 'null')}")
    return groups
