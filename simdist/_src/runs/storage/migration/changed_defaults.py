"""The defaults that have changed, by which a repeated command recognizes the runs of an earlier release."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.base.files.folder_format import FORMAT_VERSION
from simdist._src.base.settings.registry import parse_call
from simdist._src.base.settings.units import parse_rate
from simdist._src.runs.storage.migration.precision import find_former_precision
from simdist._src.runs.storage.migration.records import FIRST_FORMAT_KEY

#: NCCL's ``gpu`` has a new default within the value of this key, so a user can give the key and still take the default.
COLLECTIVES_KEY = "network.collectives"
#: The format since which a study has ``budgets: auto`` by default.
BUDGETS_SINCE = 8
#: The format since which the defaults of the network follow the device.
_DEVICE_DEFAULTS_SINCE = 8
#: The format since which ``precision`` has the defaults of FSDP2 and torchtitan.
_PRECISION_DEFAULTS_SINCE = 9
#: Keys whose given value may still stand for a default: that of a part of the value, or null.
PARTLY_DEFAULT_KEYS = frozenset({COLLECTIVES_KEY, "precision.reduce_dtype", "precision.output_dtype"})
#: The current value of each default that has changed, by the first format that had it and the end of its dotted key.
#: Optimizers have many keys.
_CHANGED_DEFAULTS: dict[int, dict[str, Any]] = {
    8: {
        "evaluation.every": "auto",
        "workload.trace_layouts": True,
        "overlap.policy": "dataflow",
        "overlap.buckets": "auto",
        ".auxiliary.lr": None,
        ".form": "auto",
        ".ns_dtype": "auto",
        ".left_factor": "auto",
        ".matrices": "whole",
        "network.trace.link": None,
    },
    9: {
        "workload.sampling": "shuffled",
        "workload.holdout": "spread",
        "workload.families": "one",
        "workload.separate_documents": True,
        "workload.validation_batches": "auto",
        ".validation_batches": 128,  # of a module
    },
}


def get_former_format(environment: Mapping[str, Any]) -> int | None:
    """Return the format in which the run with this ``environment.json`` was started, if that had other defaults."""
    started: int = environment.get(FIRST_FORMAT_KEY, FORMAT_VERSION)
    return started if started < max(_CHANGED_DEFAULTS) else None


def find_former_defaults(
    stored: Mapping[str, Any], given: Mapping[str, Any], server_rate: float, started: int
) -> dict[str, Any]:
    """Return the settings of ``stored`` that differ where ``given`` has a default that has changed since.

    Args:
        stored, given: scenarios by dotted key.
        server_rate: the current default of ``network.server_bandwidth`` for the device of ``given``, in bit/s.
        started: the format in which the stored run was started.

    >>> stored, given = {"evaluation.every": 0, "seed": 0}, {"evaluation.every": "auto", "seed": 1}
    >>> find_former_defaults(stored, given, 1e9, 7), find_former_defaults(stored, given, 1e9, 8)
    ({'evaluation.every': 0}, {})
    >>> find_former_defaults({"a.name": "orth_dion", "a.form": "paper"}, {"a.name": "muon", "a.form": "auto"}, 1e9, 7)
    {}
    """
    changed = {end: value for since, new in _CHANGED_DEFAULTS.items() if started < since for end, value in new.items()}
    had_fixed_network = started < _DEVICE_DEFAULTS_SINCE
    rate = given.get("network.server_bandwidth")
    if had_fixed_network and rate and parse_rate(rate) == server_rate:  # it is saved with its unit
        changed["network.server_bandwidth"] = rate
    former = {}
    for key, value in stored.items():
        defaults = [default for end, default in changed.items() if key.endswith(end)]
        name = f"{key.rpartition('.')[0]}.name"
        if key in given and given[key] in defaults and given[key] != value and stored.get(name) == given.get(name):
            former[key] = value
    if had_fixed_network and _differ_in_default_gpu(stored.get(COLLECTIVES_KEY), given.get(COLLECTIVES_KEY)):
        former[COLLECTIVES_KEY] = stored[COLLECTIVES_KEY]
    if started < _PRECISION_DEFAULTS_SINCE:  # these depend on the run's own dtypes, so no other run can supply them
        former |= find_former_precision(given)
    return former


def _differ_in_default_gpu(*values: Any) -> bool:
    """Return whether two values of ``network.collectives`` are equal, except that only one names NCCL's GPU."""
    (name, first), (other, second) = (parse_call("collectives", str(value)) for value in values)
    is_named_once = (first.pop("gpu", None) is None) != (second.pop("gpu", None) is None)
    return name == other == "nccl" and is_named_once and first == second
