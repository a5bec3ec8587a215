"""Grouping of scenarios into methods and hyperparameter settings, and generation of their labels.

Runs belong to the same method if they differ only in seed, execution settings (such as the engine) and tuned
hyperparameters. A method is named by the scenario's ``label``, or else by the settings that distinguish it from the
other methods.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from simdist._src.base.errors import InputError, suggest
from simdist._src.runs.storage.config_diff import canonical_json, flatten_config, is_within
from simdist._src.runs.storage.labels import display_name, format_codec, format_setting
from simdist._src.runs.storage.launched_scripts import find_distinct_arguments, format_script, format_words
from simdist._src.runs.storage.stored_latency import describe_stored_latency

FlatSettings = Mapping[str, Any]

#: keys that identify a run or control its execution and logging; ignored when grouping
_EXECUTION_KEYS = re.compile(
    r"(name|label|seed|engine|checkpoint|diagnostics|evaluation\.every|network\.mode|mesh\.workers|losses)(\..*)?"
)
#: tuned hyperparameters: learning rate, momentum, weight decay and similar
_TUNED = re.compile(
    r"(.*\.)?(lr|block_lr|weight_decay|momentum|mu|eta|eps|beta2?|betas|decay|ef_decay)"
    r"|lr_schedule\.(warmup|final|decay_fraction|gamma)|weight_decay_groups\..*"
)
#: experimental conditions, which come last in a label
_CONDITIONS = ("steps", "workload", "accumulate", "mesh", "network", "compute", "overlap")
#: section -> the key that selects its implementation; other keys are comparable only within one implementation
_SELECTORS = {
    "optimizer": "name",
    "compression.replicas": "name",
    "compression.shards": "name",
    "schedule": "name",
    "workload": "name",
    "network": "topology",
    "overlap": "policy",
}
#: keys covered by :func:`_primary_parts`
_PRIMARY_KEYS = re.compile(r"optimizer\.name|(launch\.)?wire\..*|(compression\.\w+|schedule)\.(name|codec|rank|every)")
_CODEC_KEYS = ("wire.", "launch.wire.")
#: key prefixes in order of priority for labels; other keys follow
_KEY_PRIORITY = ("optimizer.", "wire.", "schedule.", "mesh.", "workload.", "network.", "compute.")
#: format strings for the settings of a launched script that are paths or other literal text, in order of priority
_VERBATIM = {
    "launch.version": "version {}",
    "launch.loss_pattern": "pattern {}",
    "launch.script": "from {}",
    "launch.directory": "in {}",
    "launch.args": "with {}",
}
#: dtype -> the codec that is a no-op for it
NATIVE_CODECS = {"float32": "fp32", "float64": "fp64", "bfloat16": "bf16", "float16": "fp16"}


@dataclass(frozen=True)
class RunIdentity:
    """The method, hyperparameter setting and seed that identify a run within a comparison.

    Attributes:
        method: the method's label.
        setting: this run's values of the hyperparameters that vary among its method's runs.
        seed: the run's seed.
    """

    method: str
    setting: FlatSettings
    seed: int

    @property
    def setting_label(self) -> str:
        """The hyperparameter values as a short label; empty if all runs of the method use the same values."""
        return format_hyperparameters(self.setting)


def group_by[Item, Key](items: Iterable[Item], identify: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """Return the items by their key, in order of first occurrence."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(identify(item), []).append(item)
    return groups


def format_hyperparameters(setting: FlatSettings) -> str:
    """Format tuned hyperparameters as a short label.

    >>> format_hyperparameters({"optimizer.lr": 0.01, "optimizer.mu": 0.9})
    'lr 0.01, momentum 0.9'
    """
    return ", ".join(filter(None, (format_setting(key, value) for key, value in setting.items())))


def identify_runs(scenarios: Sequence[Mapping[str, Any]], by: Sequence[str] | None = None) -> list[RunIdentity]:
    """Return the method, hyperparameter setting and seed of each scenario.

    Args:
        by: dotted keys or config sections on which scenarios must agree to count as one method; by default all keys
            except the seed, tuned hyperparameters and execution settings.

    Raises:
        InputError: if no scenario has a key in ``by``.
    """
    settings = [_flatten_scenario(scenario) for scenario in scenarios]
    if by is not None:
        _check_group_keys(by, settings)

    def decides(key: str) -> bool:
        return _defines_method(key) if by is None else is_within(key, by)

    choices = [{key: value for key, value in config.items() if decides(key)} for config in settings]
    labels = ["" if by is not None else str(scenario.get("label") or "") for scenario in scenarios]
    if by is None:
        labels = _separate_curves(labels, settings)
    keys = [(label, canonical_json(choice)) for label, choice in zip(labels, choices, strict=True)]
    members = group_by(range(len(keys)), keys.__getitem__)
    firsts = [choices[indices[0]] for indices in members.values()]
    names = dict(zip(members, _name_methods([label for label, _ in members], firsts), strict=True))
    varied = {key: _varying_keys([settings[at] for at in indices], decides) for key, indices in members.items()}
    return [
        RunIdentity(names[key], {tuned: flat.get(tuned) for tuned in varied[key]}, int(scenario.get("seed") or 0))
        for key, flat, scenario in zip(keys, settings, scenarios, strict=True)
    ]


def select_method_settings(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return a scenario by dotted keys, without its seed, tuned hyperparameters and execution settings."""
    return {key: value for key, value in _flatten_scenario(scenario).items() if _defines_method(key)}


def _defines_method(key: str) -> bool:
    return not (_EXECUTION_KEYS.fullmatch(key) or _TUNED.fullmatch(key))


def _separate_curves(labels: Sequence[str], settings: Sequence[FlatSettings]) -> list[str]:
    """Name runs after their imported curves if nothing else tells them apart, so that none is dropped as a repeat."""
    if not any("losses.file" in config for config in settings):
        return list(labels)
    twins: dict[str, list[int]] = {}
    for at, flat in enumerate(settings):
        rest = {key: x for key, x in flat.items() if key in ("seed", "label") or not _EXECUTION_KEYS.fullmatch(key)}
        twins.setdefault(canonical_json({**rest, "steps": None}), []).append(at)
    names = list(labels)
    for members in twins.values():
        sources = [_list_curve_names(settings[at]) for at in members]
        # The first and thus shortest description that tells most curves apart.
        texts = max(zip(*sources, strict=True), key=lambda texts: len(set(texts)))
        for at, text in zip(members, texts, strict=True):
            names[at] = ", ".join(filter(None, [labels[at], text if len(set(texts)) > 1 else ""]))
    return names


def _list_curve_names(settings: FlatSettings) -> list[str]:
    file = PurePath(str(settings.get("losses.file", "")))
    keys = ("run", "column", "train_column", "pattern")
    part = " ".join(str(settings[f"losses.{key}"]) for key in keys if f"losses.{key}" in settings)
    return [part, file.stem, file.parent.name, f"{file.name} {part}".strip(), f"{file} {part}".strip()]


def label_runs(scenarios: Sequence[Mapping[str, Any]], folders: Sequence[str]) -> list[str]:
    """Label each run with its method, adding hyperparameters, seed and folder name where needed to tell runs apart."""
    identities = identify_runs(scenarios)
    by_method = group_by(identities, lambda place: place.method)
    names = []
    for place in identities:
        has_seeds = any(other.seed != place.seed for other in by_method[place.method])
        names.append(", ".join(filter(None, [place.method, place.setting_label, f"seed {place.seed}" * has_seeds])))
    return [
        f"{name} ({folder})" if names.count(name) > 1 else name for name, folder in zip(names, folders, strict=True)
    ]


def _flatten_scenario(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten a scenario to dotted keys, omitting ``None`` values and communication dtypes that change nothing."""
    native = NATIVE_CODECS.get(str(scenario.get("dtype", "float32")))
    return {
        key: value
        for key, value in flatten_config(scenario).items()
        if value is not None and not (key.startswith("wire.") and value == native)
    }


def _check_group_keys(by: Sequence[str], settings: Sequence[FlatSettings]) -> None:
    known = {key for config in settings for key in config}
    known |= {key[:at] for key in known for at, letter in enumerate(key) if letter == "."}
    for key in by or [""]:
        if key not in known:
            raise InputError(
                f"--group-by: got {key!r}, which none of these runs has; expected keys of their scenarios, such as "
                f"optimizer.name,compression.{suggest(key, sorted(known))}"
            )


def _varying_keys(alike: Sequence[FlatSettings], decides: Callable[[str], bool]) -> list[str]:
    """Return the keys whose values differ among the runs of one method."""
    keys = dict.fromkeys(
        key for config in alike for key in config if not (decides(key) or _EXECUTION_KEYS.fullmatch(key))
    )
    return [key for key in keys if len({canonical_json(config.get(key)) for config in alike}) > 1]


# --- method labels -------------------------------------------------------------------------------------------------


def _name_methods(labels: Sequence[str], choices: Sequence[FlatSettings]) -> list[str]:
    """Return a unique name per method, using the settings that differ if its label is missing or shared."""
    names = list(labels)
    for label in dict.fromkeys(labels):
        members = [at for at, other in enumerate(labels) if other == label]
        if label and len(members) == 1:
            continue
        for at, words in zip(members, _describe_differences([choices[at] for at in members], bool(label)), strict=True):
            names[at] = ", ".join(filter(None, [label, words]))
    # number any names that are still equal
    return [
        f"{name} ({names[:at].count(name) + 1})" if names.count(name) > 1 else name for at, name in enumerate(names)
    ]


def _describe_differences(choices: Sequence[FlatSettings], labeled: bool) -> list[str]:
    heads = [
        {"launch": format_script(config, find_distinct_arguments(config, choices)), **_primary_parts(config)}
        for config in choices
    ]
    every = {key: [head.get(key, "") for head in heads] for key in dict.fromkeys(key for head in heads for key in head)}
    chosen = {key: texts for key, texts in every.items() if len(set(texts)) > 1}
    others = _secondary_parts(choices)

    def telling(key: str) -> tuple[int, bool]:
        """Score a key by the number of methods it distinguishes; ties go to keys that every method has."""
        return _count_distinct([*chosen.values(), others[key]]), "" not in others[key]

    while others and _count_distinct(list(chosen.values())) < len(choices):
        # ``max`` returns the first maximum, so ties go to the key with higher priority
        best = max(others, key=telling)
        if telling(best)[0] <= max(1, _count_distinct(list(chosen.values()))):
            break
        chosen[best] = others.pop(best)
    return [
        _join_parts({key: texts[at] for key, texts in chosen.items()}, choice, labeled)
        for at, choice in enumerate(choices)
    ]


def _join_parts(words: Mapping[str, str], choice: FlatSettings, labeled: bool) -> str:
    """Join the parts of a method's label: optimizer, then compression and the like, then mesh, network and so on."""
    parts: dict[str, list[str]] = {}
    for key, text in {"launch": format_script(choice), **words}.items():
        if text:
            parts.setdefault(_section(key), []).append(text)
    name = display_name(str(choice.get("optimizer.name", "")))
    if name and not labeled and "optimizer" in parts and "optimizer" not in words:
        parts["optimizer"].insert(0, name)
    conditions = [key for key in parts if key.partition(".")[0] in _CONDITIONS or key in _VERBATIM]
    method_parts = [" ".join(texts) for key, texts in parts.items() if key not in conditions]
    condition_parts = [" ".join(parts[key]) for key in conditions]
    method = " + ".join(method_parts) or ("" if labeled and conditions else name or "run")
    return ", ".join(filter(None, [method, *condition_parts]))


def _primary_parts(choice: FlatSettings) -> dict[str, str]:
    """Return the label text for the settings that always name a method if they differ between methods.

    These are the optimizer, the compression, the communication codecs and the schedule.
    """
    parts = {"optimizer": display_name(str(choice.get("optimizer.name", "")))}
    for section in ("compression.replicas", "compression.shards", "schedule"):
        name = display_name(str(choice.get(f"{section}.name", "")))
        more = [format_codec(str(choice[f"{section}.codec"]))] if f"{section}.codec" in choice else []
        more += [format_setting(f"{section}.{key}", choice.get(f"{section}.{key}")) for key in ("rank", "every")]
        words = " ".join(filter(None, [name, *more]))
        parts[section] = f"{words} over shards" if words and section.endswith("shards") else words
    return parts | {key: format_setting(key, value) for key, value in choice.items() if key.startswith(_CODEC_KEYS)}


def _secondary_parts(choices: Sequence[FlatSettings]) -> dict[str, list[str]]:
    """Return dotted key -> label text per method, for varying keys other than those of :func:`_primary_parts`.

    The text is empty if all methods with the same implementation (for example the same optimizer) agree on the key.
    """
    parts = {}
    for key in sorted(
        {key for config in choices for key in config if not _PRIMARY_KEYS.fullmatch(key)}, key=_key_priority
    ):
        section = _section(key)
        implementations = [str(config.get(f"{section}.{_SELECTORS.get(section)}")) for config in choices]
        if key == f"{section}.{_SELECTORS.get(section)}":
            implementations = [""] * len(choices)
        values: dict[str, set[str]] = {}
        for implementation, choice in zip(implementations, choices, strict=True):
            values.setdefault(implementation, set()).add(canonical_json(choice.get(key)))
        texts = [
            _format_part(key, choice) if len(values[implementation]) > 1 else ""
            for implementation, choice in zip(implementations, choices, strict=True)
        ]
        if len(set(texts)) > 1:
            parts[key] = texts
    return parts


def _format_part(key: str, choice: FlatSettings) -> str:
    """Return the label text for one setting of a method."""
    value = choice.get(key)
    if value is not None and "launch.script" in choice:
        if key == "mesh.replicas":  # the script forms its own mesh
            return f"{value} worker{'' if value == 1 else 's'}"
        if key in _VERBATIM:
            return _VERBATIM[key].format(format_words(value if isinstance(value, list) else [str(value)]))
    if key == "network.latency" and (latency := _describe_latency(choice)) not in ("", f"{value} one way"):
        return f"latency {latency}"
    return format_setting(key, value)


def _describe_latency(choice: FlatSettings) -> str:
    network = {key.removeprefix("network."): x for key, x in choice.items() if key.rpartition(".")[0] == "network"}
    workers = math.prod(choice.get(f"mesh.{axis}", 1) for axis in ("replicas", "stages", "shards", "tensor"))
    return describe_stored_latency(network, workers)


def _section(key: str) -> str:
    return next((section for section in _SELECTORS if is_within(key, [section])), key)


def _count_distinct(rows: Sequence[Sequence[str]]) -> int:
    return len(set(zip(*rows, strict=True)))


def _key_priority(key: str) -> tuple[int, str]:
    if key in _VERBATIM:
        return len(_KEY_PRIORITY) + 1 + [*_VERBATIM].index(key), key
    return next((at for at, start in enumerate(_KEY_PRIORITY) if key.startswith(start)), len(_KEY_PRIORITY)), key
