"""The reference's statements about what combines, rendered from :mod:`simdist._src.runs.scenario.combinations`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from simdist._src.runs.scenario import SCHEDULE, MeshSettings
from simdist._src.runs.scenario.combinations import EXCLUSIONS, FEATURES, list_unsupported
from simdist._src.training.schedules.schedule import Conflicts
from simdist.schedules import Schedule

from .reference_entries import format_table, link_names


def render_combinations(page: str) -> str:
    """Return ``page``, the source of docs/combinations.md, with its tables regenerated."""
    rejected: dict[tuple[str, str], list[str]] = {}
    for name, conflicts in _list_conflicts().items():
        for feature, reason in conflicts.items():
            because = reason if isinstance(reason, str) else reason[0]
            rejected.setdefault((_format_feature(feature), because), []).append(name)
    rows = [(title, f"`{'`, `'.join(sorted(names))}`", reason) for (title, reason), names in sorted(rejected.items())]
    pairs = [(" with ".join(map(_format_feature, names)), reason) for names, reason in EXCLUSIONS.items()]
    return (
        f"{page.partition('## Under any')[0]}## Under any schedule\n\n"
        f"{format_table(('Rejected', 'Because'), pairs)}\n\n"
        f"## By schedule\n\n{format_table(('Setting', 'Rejected by', 'Because the schedule'), rows)}\n"
    )


def describe_combinations(cls: type[Any], key: str) -> str:
    """Say what a method combines with, given its default settings and the scenario key under which it is set."""
    # An optimizer has no default learning rate, and other methods ignore this one.
    method = cls.model_construct(lr=1.0)
    if isinstance(method, Schedule):
        titles = sorted({_format_feature(name, method) for name in list_unsupported(method)} - {""})
        retiming = "" if method.timeless else " It cannot be retimed or planned."
        return f"Other settings, [except](combinations.md) {', '.join(titles)}.{retiming}"
    # Some conditions hold only with several replicas.
    scenario = SimpleNamespace(mesh=MeshSettings(replicas=2))
    features = {
        name
        for name, feature in FEATURES.items()
        if key in feature.keys and feature.when and feature.when(method, scenario)
    }
    text = f"Schedules that [accept `{key}`](combinations.md#by-schedule)" if key in FEATURES else "All schedules"
    if rejecting := [name for name, conflicts in _list_conflicts().items() if features & conflicts.keys()]:
        text += f", except {link_names(sorted(rejecting), 'schedules.md')}"
    used = {key, *features}
    if excluded := [name for names in EXCLUSIONS if used.intersection(names) for name in names if name not in used]:
        text += f". Not with {', '.join(map(_format_feature, excluded))}"
    return f"{text}."


def _list_conflicts() -> dict[str, Conflicts]:
    return {name: list_unsupported(cls.model_construct()) for name, cls in SCHEDULE.load_registry().items()}


def _format_feature(name: str, schedule: Schedule | None = None) -> str:
    """Name a feature by its keys, leaving out the settings of schedules other than ``schedule`` if one is given."""
    feature = FEATURES[name]
    keys = list(feature.keys)
    if schedule is not None:
        fields = type(schedule).model_fields
        keys = [key for key in keys if not key.startswith("schedule.") or key.split(".")[1] in fields]
    return " or ".join(f"`{key}`" for key in keys) + (f" ({feature.kind})" if keys and feature.kind else "")
