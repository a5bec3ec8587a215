"""Which runs are one method, which of its settings each has, and what they are called among each other.

Runs of one method differ in nothing but their seed, in how they were carried out, and in numbers that are tuned. A
method is called by the scenario's ``label``, else by what makes it another one than the others, in words.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from simdist.errors import InputError, suggest
from simdist.results.compare.labels import codec_words, proper, said
from simdist.results.config_diff import canonical, flat

Settings = Mapping[str, Any]

#: how a run was carried out and watched, which is no part of what it found
_HOW = re.compile(
    r"(name|label|seed|engine|checkpoint|diagnostics|evaluation\.every|network\.mode|mesh\.workers)(\..*)?"
)
#: numbers that are tuned: learning rates, momenta, weight decay and their like
_TUNED = re.compile(
    r"(.*\.)?(lr|block_lr|weight_decay|momentum|mu|eta|eps|beta2?|betas|decay|ef_decay)"
    r"|lr_schedule\.(warmup|final)|weight_decay_groups\..*"
)
#: under which methods are compared: said last
_CIRCUMSTANCES = ("steps", "workload", "accumulate", "mesh", "network", "compute", "overlap")
#: sections that choose something: their other keys mean something beside the same choice only
_CHOICES = {
    "optimizer": "name",
    "compression.replicas": "name",
    "compression.shards": "name",
    "schedule": "name",
    "workload": "name",
    "network": "topology",
    "overlap": "policy",
}
#: what :func:`_heads` says
_HEADS = re.compile(r"optimizer\.name|wire\..*|(compression\.\w+|schedule)\.(name|codec|rank|every)")
#: what readers look for first; anything else comes then
_FIRST = ("optimizer.", "wire.", "schedule.", "mesh.", "workload.", "network.", "compute.")
#: a codec that sends numbers as they are changes nothing
_NATIVE = {"float32": "fp32", "float64": "fp64", "bfloat16": "bf16"}


@dataclass(frozen=True)
class Place:
    """Where a run stands among others.

    Attributes:
        method: name of its method.
        setting: the tuned keys whose values differ among the runs of its method, with its own.
        seed: of the run.
    """

    method: str
    setting: Settings
    seed: int

    @property
    def words(self) -> str:
        """The setting in words; empty where the method has only one."""
        return setting_words(self.setting)


def setting_words(setting: Settings) -> str:
    """Say tuned values in words.

    >>> setting_words({"optimizer.lr": 0.01, "optimizer.mu": 0.9})
    'lr 0.01, momentum 0.9'
    """
    return ", ".join(filter(None, (said(key, value) for key, value in setting.items())))


def places(scenarios: Sequence[Mapping[str, Any]], by: Sequence[str] | None = None) -> list[Place]:
    """Find the method, the setting and the seed of each scenario.

    Args:
        by: dotted keys, or sections, that make a method; None: all but seeds, tuned numbers and how runs were
            carried out.

    Raises:
        InputError: for a key in ``by`` that no scenario has.
    """
    settings = [_settings(scenario) for scenario in scenarios]
    if by is not None:
        _check(by, settings)

    def decides(key: str) -> bool:
        if by is not None:
            return any(key == one or key.startswith(f"{one}.") for one in by)
        return not (_HOW.fullmatch(key) or _TUNED.fullmatch(key))

    choices = [{key: value for key, value in one.items() if decides(key)} for one in settings]
    labels = ["" if by is not None else str(scenario.get("label") or "") for scenario in scenarios]
    keys = [(label, canonical(choice)) for label, choice in zip(labels, choices, strict=True)]
    first = {key: at for at, key in reversed(list(enumerate(keys)))}
    order = sorted(first, key=lambda key: first[key])
    names = dict(zip(order, _names([label for label, _ in order], [choices[first[key]] for key in order]), strict=True))
    members: dict[tuple[str, str], list[Settings]] = {}
    for key, one in zip(keys, settings, strict=True):
        members.setdefault(key, []).append(one)
    varied = {key: _varied(alike, decides) for key, alike in members.items()}
    return [
        Place(names[key], {tuned: one.get(tuned) for tuned in varied[key]}, int(scenario.get("seed") or 0))
        for key, one, scenario in zip(keys, settings, scenarios, strict=True)
    ]


def labels(scenarios: Sequence[Mapping[str, Any]], folders: Sequence[str]) -> list[str]:
    """Name each run by its method, then by its setting and seed where there are several; equal ones by folder, too."""
    found = places(scenarios)
    seeds: dict[str, set[int]] = {}
    for place in found:
        seeds.setdefault(place.method, set()).add(place.seed)
    names = [
        ", ".join(filter(None, [place.method, place.words, f"seed {place.seed}" * (len(seeds[place.method]) > 1)]))
        for place in found
    ]
    return [
        f"{name} ({folder})" if names.count(name) > 1 else name for name, folder in zip(names, folders, strict=True)
    ]


def _settings(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a scenario says by dotted keys, without what says nothing."""
    native = _NATIVE.get(str(scenario.get("dtype", "float32")))
    return {
        key: value
        for key, value in flat(scenario).items()
        if value is not None and not (key.startswith("wire.") and value == native)
    }


def _check(by: Sequence[str], settings: Sequence[Settings]) -> None:
    known = {key for one in settings for key in one}
    known |= {key[:at] for key in known for at, letter in enumerate(key) if letter == "."}
    for key in by or [""]:
        if key not in known:
            raise InputError(
                f"--group-by: got {key!r}, which none of these runs has; expected keys of their scenarios, such as "
                f"optimizer.name,compression.{suggest(key, sorted(known))}"
            )


def _varied(alike: Sequence[Settings], decides: Callable[[str], bool]) -> list[str]:
    """Return the keys whose values differ among runs of one method."""
    keys = dict.fromkeys(key for one in alike for key in one if not (decides(key) or _HOW.fullmatch(key)))
    return [key for key in keys if len({canonical(one.get(key)) for one in alike}) > 1]


# --- names of methods --------------------------------------------------------------------------------------------


def _names(labels: Sequence[str], choices: Sequence[Settings]) -> list[str]:
    """Name methods: by their label; those of one label, or without any, by what differs among them."""
    names = list(labels)
    for label in dict.fromkeys(labels):
        members = [at for at, other in enumerate(labels) if other == label]
        if label and len(members) == 1:
            continue
        for at, words in zip(members, _worded([choices[at] for at in members], bool(label)), strict=True):
            names[at] = ", ".join(filter(None, [label, words]))
    # what no words tell apart is at least counted
    return [
        f"{name} ({names[:at].count(name) + 1})" if names.count(name) > 1 else name for at, name in enumerate(names)
    ]


def _worded(choices: Sequence[Settings], labeled: bool) -> list[str]:
    heads = [_heads(one) for one in choices]
    every = {key: [head.get(key, "") for head in heads] for key in dict.fromkeys(key for head in heads for key in head)}
    chosen = {key: texts for key, texts in every.items() if len(set(texts)) > 1}
    others = _others(choices)

    def telling(key: str) -> tuple[int, bool]:
        """How many methods a key tells apart; of two equal ones, what all have says more."""
        return _distinct([*chosen.values(), others[key]]), "" not in others[key]

    while others and _distinct(list(chosen.values())) < len(choices):
        # ``max`` keeps the earliest, so ties go to the more interesting key
        best = max(others, key=telling)
        if telling(best)[0] <= max(1, _distinct(list(chosen.values()))):
            break
        chosen[best] = others.pop(best)
    return [_joined({key: texts[at] for key, texts in chosen.items()}, one, labeled) for at, one in enumerate(choices)]


def _joined(words: Mapping[str, str], choice: Settings, labeled: bool) -> str:
    """Put words in order: the optimizer with its own, what was added to it, then the circumstances."""
    parts: dict[str, list[str]] = {}
    for key, text in words.items():
        if text:
            parts.setdefault(_section(key), []).append(text)
    name = proper(str(choice.get("optimizer.name", "")))
    if name and not labeled and "optimizer" in parts and "optimizer" not in words:
        parts["optimizer"].insert(0, name)
    own = [" ".join(texts) for key, texts in parts.items() if key.partition(".")[0] not in _CIRCUMSTANCES]
    around = [" ".join(texts) for key, texts in parts.items() if key.partition(".")[0] in _CIRCUMSTANCES]
    return ", ".join([" + ".join(own) or name or "run", *around])


def _heads(choice: Settings) -> dict[str, str]:
    """Return what is always said where it differs: optimizer, compression, formats on the wire, schedule."""
    found = {"optimizer": proper(str(choice.get("optimizer.name", "")))}
    for section in ("compression.replicas", "compression.shards", "schedule"):
        name = proper(str(choice.get(f"{section}.name", "")))
        more = [codec_words(str(choice[f"{section}.codec"]))] if f"{section}.codec" in choice else []
        more += [said(f"{section}.{key}", choice.get(f"{section}.{key}")) for key in ("rank", "every")]
        words = " ".join(filter(None, [name, *more]))
        found[section] = f"{words} over shards" if words and section.endswith("shards") else words
    return found | {key: said(key, value) for key, value in choice.items() if key.startswith("wire.")}


def _others(choices: Sequence[Settings]) -> dict[str, list[str]]:
    """Return the words of all other keys that differ among methods of the same choice; no words: it is alike there."""
    found = {}
    for key in sorted({key for one in choices for key in one if not _HEADS.fullmatch(key)}, key=_by_interest):
        section = _section(key)
        beside = [str(one.get(f"{section}.{_CHOICES.get(section)}")) for one in choices]
        if key == f"{section}.{_CHOICES.get(section)}":
            beside = [""] * len(choices)
        values: dict[str, set[str]] = {}
        for one, choice in zip(beside, choices, strict=True):
            values.setdefault(one, set()).add(canonical(choice.get(key)))
        texts = [
            said(key, choice.get(key)) if len(values[one]) > 1 else ""
            for one, choice in zip(beside, choices, strict=True)
        ]
        if len(set(texts)) > 1:
            found[key] = texts
    return found


def _section(key: str) -> str:
    return next((section for section in _CHOICES if key == section or key.startswith(f"{section}.")), key)


def _distinct(rows: Sequence[Sequence[str]]) -> int:
    return len(set(zip(*rows, strict=True)))


def _by_interest(key: str) -> tuple[int, str]:
    return next((at for at, start in enumerate(_FIRST) if key.startswith(start)), len(_FIRST)), key
