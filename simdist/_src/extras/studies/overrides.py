"""Command-line overrides (``--set``) for a study."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.extras.studies.settings import StudySettings, TuningSettings
from simdist._src.runs.scenario import KINDS, Sweep
from simdist._src.runs.scenario.dotted_keys import check_disjoint_keys
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.site_options import NO_SITES, SiteOptions

STUDY_KEYS = ("name", "seeds", "target", "tuning", "networks", "budgets", "rungs")


def override_study(
    study: StudySettings,
    changes: Mapping[str, Any],
    sites: SiteOptions = NO_SITES,
    retime: Mapping[str, list[Any]] = {},
) -> StudySettings:
    """Return a study with overrides applied.

    Args:
        changes: study keys (``seeds``, ``tuning.trials``, ``tuning.over.KEY``, ``networks.KEY``) and scenario keys,
            which apply to every method and may have the prefix ``base.``.
        sites: the sites on which to place every method's workers.
        retime: values that replace or add to those of the study's ``networks``.

    Raises:
        InputError: if a key or value is invalid, or the study varies that key.
    """
    changes = {**changes, **{f"networks.{key}": values for key, values in retime.items()}}
    if not changes and not sites:
        return study
    data = {**to_plain_data(study, KINDS), "base": study.base, "methods": study.methods}
    fixed = {}
    for key, value in changes.items():
        if key.partition(".")[0] not in STUDY_KEYS:
            fixed[key.removeprefix("base.")] = value
            continue
        # The keys of a grid are dotted themselves.
        *sections, last = key.split(".", 2 if key.startswith("tuning.") else 1)
        node = data
        for section in sections:
            if not isinstance(node.get(section), dict):
                node[section] = {}
            node = node[section]
        node[last] = value
    changed = validate_settings(StudySettings, data, "--set")
    _check_not_varied(changed, fixed)
    # A method may be invalid without its tuned keys, such as the learning rate.
    untuned = changed.untuned.methods if sites else study.methods
    sweep = sites.place_sweep(Sweep(base=study.base, methods=untuned), fixed, {})
    methods = {}
    for label, keys in study.methods.items():
        placed = {key: value for key, value in sweep.methods[label].items() if key not in untuned[label]}
        methods[label] = {**keys, **placed, **sweep.fixed}
    return validate_settings(StudySettings, {**data, "base": sweep.base, "methods": methods}, "--set")


def _check_not_varied(study: StudySettings, fixed: Mapping[str, Any]) -> None:
    """Reject overrides that the study's seeds or tuning grids would silently replace."""
    if "seed" in fixed:
        raise InputError(f"--set seed: a study takes a list of seeds; use --set 'seeds=[{fixed['seed']}]'")
    tuning = study.tuning or TuningSettings()
    for label in study.methods:
        for key, values in tuning.grids(label).items():
            try:
                check_disjoint_keys(fixed, {key: values})
            except InputError:
                raise InputError(
                    f"--set: the study tunes {key} for {label!r}; change its grid, or add --set tuning=null"
                ) from None
