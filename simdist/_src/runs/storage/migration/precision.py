"""The precision of runs before format 9: sums in ``param_dtype``, and no loss scaling or casts of losses and units."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.migration.settings import get_section

#: The defaults of format 9. The first two keys existed before, with another meaning of null.
PRECISION_DEFAULTS: dict[str, Any] = {
    "precision.reduce_dtype": None,
    "precision.output_dtype": None,
    "precision.cast_forward_inputs": True,
    "precision.loss_scale": "auto",
    "precision.growth_interval": 2000,
}
#: The workloads that run no code of users, which could use ``torch.autocast``.
_BUILT_IN = ("byte_gpt", "decoder", "digits", "teacher", "transformers")


def find_former_precision(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that the defaults among ``settings``, a scenario by dotted key, stood for before format 9.

    Only values that may change the run are returned, so a built-in model in float32 has none.
    """
    param_dtype = settings.get("precision.param_dtype")
    may_autocast = settings.get("workload.name", settings.get("workload")) not in (None, *_BUILT_IN)
    former: dict[str, Any] = {}
    if param_dtype is not None:
        former |= {"precision.reduce_dtype": param_dtype, "precision.cast_forward_inputs": False}
    if may_autocast or {param_dtype, settings.get("dtype")} & {"bfloat16", "float16"}:
        former["precision.output_dtype"] = "unchanged"
    if may_autocast or "float16" in (param_dtype, settings.get("precision.reduce_dtype")):
        former["precision.loss_scale"] = None
    given = {**PRECISION_DEFAULTS, **settings}
    return {key: value for key, value in former.items() if given[key] == PRECISION_DEFAULTS[key]}


def keep_precision(settings: dict[str, Any]) -> None:
    """Keep a scenario's precision, unless :func:`keep_overridden_precision` has left that to a sweep's overrides."""
    if "workload" in settings and "loss_scale" not in get_section(settings, "precision"):
        _complete(settings, find_former_precision(flatten_config(settings)))


def keep_overridden_precision(sweep: dict[str, Any]) -> None:
    """Keep the precision of a sweep or study in its overrides if they change it, because it then differs among runs.

    The values of a grid cannot be paired. Its runs get their former precision from the folder that it continues.
    """
    base, fixed, grid = get_section(sweep, "base"), get_section(sweep, "fixed"), get_section(sweep, "over")
    methods = [method for method in get_section(sweep, "methods").values() if isinstance(method, dict)]
    if not any(map(_changes_precision, (fixed, grid, *methods))):
        return
    for overrides in [] if _changes_precision(grid) else methods or [fixed]:
        changes = {**overrides, **fixed}
        # An override of a section replaces all of it.
        former = find_former_precision(flatten_config({**base, **changes}))
        for key, value in former.items():
            section = fixed if {key, "precision"} & fixed.keys() else overrides
            if isinstance(section.get("precision"), dict) and key not in changes:
                section["precision"][key.partition(".")[2]] = value
            else:
                section[key] = value
    _complete(base, {})


def _changes_precision(overrides: Mapping[str, Any]) -> bool:
    return any(key in ("dtype", "workload", "workload.name") or key.startswith("precision") for key in overrides)


def _complete(settings: dict[str, Any], former: Mapping[str, Any]) -> None:
    precision = settings["precision"] = get_section(settings, "precision")
    for key, default in PRECISION_DEFAULTS.items():
        name = key.partition(".")[2]
        precision[name] = former.get(key, precision.get(name, default))
