"""Short display names for scenario settings, used in figures and tables."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from simdist._src.base.settings.units import parse_rate
from simdist._src.runs.storage.config_diff import canonical_json, flatten_config

_DISPLAY_NAMES = {
    "1f1b": "1F1B",
    "ada_orth_dion": "Ada-Orth-Dion",
    "adadion_v1": "AdaDion V1",
    "adadion_v2": "AdaDion V2",
    "adadion_v3": "AdaDion V3",
    "adamw": "AdamW",
    "async_local_sgd": "asynchronous local SGD",
    "async_mesh": "AsyncMesh",
    "async_pipeline": "asynchronous pipeline",
    "async_server": "asynchronous",
    "demo": "DeMo",
    "diloco": "DiLoCo",
    "dion": "Dion",
    "dion2": "Dion2",
    "dion3": "Dion3",
    "dog": "DoG",
    "ef21": "EF21",
    "ef21_muon": "EF21-Muon",
    # the defaults are left out of labels
    "error_feedback": "",
    "every_step": "",
    "frugal": "FRUGAL",
    "gpipe": "GPipe",
    "grouped_adamw": "AdamW (two groups)",
    "lion": "Lion",
    "nadam": "NAdam",
    "muloco": "MuLoCo",
    "muon": "Muon",
    "muon_bp": "MuonBP",
    "normuon": "NorMuon",
    "numuon": "NuMuon",
    "onebit_adam": "1-bit Adam",
    "orth_dion": "Orth-Dion",
    "powersgd": "PowerSGD",
    "randk": "random-k",
    "sam": "SAM",
    "sgd": "SGD",
    "signum": "Signum",
    "sparseloco": "SparseLoCo",
    "streaming_diloco": "Streaming DiLoCo",
    "swan": "SWAN",
    "topk": "top-k",
}
#: format strings for keys that read poorly as "<last key component> <value>"
_PHRASES = {
    "accumulate": "{} micro-batches",
    "activation_checkpointing": "{} checkpointing",
    "clip_grad_norm": "clipped at {}",
    "clip_grad_scope": "{} clipping",
    "compute.device": "{}",
    "dtype": "{}",
    "label": "{}",
    "lr_schedule.scaling": "{} rate scaling",
    "lr_schedule.shape": "{} learning rate",
    "mesh.replicas": "{} replicas",
    "mesh.shards": "{} shards",
    "mesh.stages": "{} stages",
    "mesh.experts": "expert-parallel {}",
    "mesh.tensor": "tensor-parallel {}",
    "network.bandwidth": "{}",
    "network.topology": "{}",
    "optimizer.mu": "momentum {}",
    "overlap.policy": "overlap {}",
    "precision.param_dtype": "{} passes",
    "precision.reduce_dtype": "sums in {}",
    "schedule.every": "every {} steps",
    "steps": "{} steps",
    "wire.activations": "{} activations",
    "wire.activation_grads": "{} activation gradients",
    "wire.factors": "{} factors",
    "wire.grads": "{} gradients",
    "wire.params": "{} parameters",
    "wire.statistics": "{} statistics",
    "wire.vectors": "{} vectors",
    "wire.outer": "{} outer gradients",
    "workload.name": "{}",
    "workload.partition.alpha": "alpha {}",
    "workload.partition.name": "{} partition",
}
#: ``codec(fraction=0.01, values=bf16)``
_CODEC = re.compile(r"([^()]*)(?:\((.*)\))?", re.DOTALL)
LABEL_DEFINITIONS = {
    "Orth-Dion (momentum)": "keeps a momentum buffer as Dion does (error_feedback: code)",
    "Orth-Dion (paper EF)": "keeps only the residual, as the paper's error feedback does (error_feedback: paper)",
}


def join_words(words: Sequence[str], conjunction: str = "and", limit: int | None = None) -> str:
    """Join words as in a sentence; a list longer than ``limit`` ends in "and N others".

    >>> join_words("abc", "or"), join_words("a"), join_words("abcde", limit=3)
    ('a, b or c', 'a', 'a, b and 3 others')
    """
    if limit is not None and len(words) > limit:
        words = [*words[: limit - 1], f"{len(words) - limit + 1} others"]
    return f" {conjunction} ".join(filter(None, [", ".join(words[:-1]), *words[-1:]]))


def quote_label(label: str) -> str:
    """Put a label in quotation marks if a sentence would otherwise read it as several labels or clauses.

    >>> quote_label("Dion, rank 4"), quote_label("Dion (rank 4, bf16)")
    ('“Dion, rank 4”', 'Dion (rank 4, bf16)')
    """
    return f"“{label}”" if re.search(r"[,;.:] | (and|or) ", re.sub(r"\([^()]*\)", "", label)) else label


def join_labels(labels: Iterable[str], conjunction: str = "and", limit: int | None = None) -> str:
    """Join the labels of methods or runs as :func:`join_words` does, quoting those that need it."""
    return join_words([*map(quote_label, labels)], conjunction, limit)


def list_labels(labels: Iterable[str]) -> str:
    """Join labels with commas, quoting those that need it."""
    return ", ".join(map(quote_label, labels))


def group_by_reason(reasons: Mapping[str, str]) -> dict[str, list[str]]:
    """Invert label -> reason, so that a reason which several labels share can be stated once."""
    return {reason: [label for label in reasons if reasons[label] == reason] for reason in reasons.values()}


def display_name(name: str) -> str:
    """Return the display name of a registered method, or the class name of a ``FILE.py:Name`` reference.

    >>> display_name("orth_dion"), display_name("my_rules.py:Mine")
    ('Orth-Dion', 'Mine')
    """
    base = name.rpartition(":")[2]
    return _DISPLAY_NAMES.get(base, base.replace("_", " "))


def format_codec(codec: str) -> str:
    """Return the display name of a codec specification.

    >>> format_codec("topk(fraction=0.01)"), format_codec("int8"), format_codec("codecs.py:Mine(levels=3)")
    ('top-1 %', 'int8', 'Mine levels 3')
    """
    match = _CODEC.fullmatch(codec.strip())
    if match is None:
        return display_name(codec)
    name, settings = match[1].strip(), dict(re.findall(r"(\w+)\s*=\s*([^,]+)", match[2] or ""))
    words = display_name(name)
    if name in ("topk", "randk"):
        kept = settings.pop("k", None) or _percent(settings.pop("fraction", None))
        words = words.removesuffix("k") + kept if kept else words
    return " ".join([words, *(f"{key.replace('_', ' ')} {value.strip()}" for key, value in settings.items())])


def _percent(share: str | None) -> str:
    return f"{100 * float(share):g} %" if share and re.fullmatch(r"[\d.]+(e-?\d+)?", share.strip()) else ""


def format_setting(key: str, value: Any) -> str:
    """Format a setting as a short label; return an empty string if the setting is unset or disabled.

    >>> settings = {"optimizer.rank_fraction": 0.25, "optimizer.nesterov": True, "schedule.outer.lr": 0.7}
    >>> tuple(format_setting(key, value) for key, value in settings.items())
    ('rank d/4', 'nesterov', 'outer lr 0.7')
    """
    if value is None or value is False or value in ("none", "", [], {}):
        return ""
    outer, _, leaf = key.rpartition(".")
    if outer == "launch.wire":
        return f"{format_codec(str(value))} {leaf}"
    section = outer.rpartition(".")[2] if outer.count(".") else ""
    # Nested keys keep their section name, so that an auxiliary or outer learning rate is not mistaken for the main one.
    title = " ".join(filter(None, ["" if section in ("replicas", "shards") else section, leaf])).replace("_", " ")
    if value is True:
        return title
    if leaf == "rank_fraction" and isinstance(value, float | int) and value > 0:
        parts = 1 / value
        return f"rank d/{parts:g}" if abs(parts - round(parts)) < 1e-9 else f"rank {value:g} d"
    if key == "schedule.every" and value == 1:
        return "every step"
    if key == "mesh.stages" and value == 1:
        return "1 stage"
    return _PHRASES.get(key, title + " {}").format(_format_value(key, value))


def _format_value(key: str, value: Any) -> str:
    if key == "network.bandwidth":
        try:
            return rate_label(parse_rate(value))
        except ValueError, OverflowError:
            return str(value)
    if key.startswith("wire."):
        return format_codec(str(value))
    if isinstance(value, list | tuple):
        return ", ".join(_format_value("", item) for item in value)
    if isinstance(value, str):
        return value if key == "label" else display_name(value)
    return f"{value:g}" if isinstance(value, float) else str(value)


def find_differing_settings(scenarios: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Return the dotted keys whose values differ between scenarios, with one value per scenario (None if absent).

    ``name`` and ``label`` are ignored.
    """
    settings = [flatten_config(scenario) for scenario in scenarios]
    keys = sorted({key for config in settings for key in config} - {"name", "label"})
    values = {key: [config.get(key) for config in settings] for key in keys}
    return {key: row for key, row in values.items() if len(set(map(canonical_json, row))) > 1}


def rate_label(bits_per_second: float) -> str:
    """Format a bandwidth with a decimal unit and three significant digits.

    >>> rate_label(1e7), rate_label(2.5e9)
    ('10 Mbit/s', '2.5 Gbit/s')
    """
    for scale, unit in ((1e12, "Tbit/s"), (1e9, "Gbit/s"), (1e6, "Mbit/s"), (1e3, "kbit/s")):
        if bits_per_second >= scale * 0.9995:
            return f"{bits_per_second / scale:.3g} {unit}"
    return f"{bits_per_second:.3g} bit/s"
