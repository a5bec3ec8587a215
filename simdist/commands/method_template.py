"""The file that ``simdist init --method`` writes: a working class, its test and a comparison."""

from __future__ import annotations

import re
from pathlib import Path
from string import Template

from simdist.errors import InputError, suggest

TEMPLATES = Path(__file__).with_name("method_templates")
#: For each kind of method, its scenario key and the call that constructs it.
METHODS = {
    "compression": ("compression.replicas", "MyCompression()"),
    "codec": ("wire.grads", "MyCodec()"),
    "optimizer": ("optimizer", "MyOptimizer(lr=0.01)"),
    "schedule": ("schedule", "MySchedule()"),
}
#: What ``script.txt`` uses.
_IMPORTS = """
from simdist import ComputeSettings, EvaluationSettings, MeshSettings, Scenario, StudySettings, TuningSettings
from simdist.network import Star
from simdist.optimizers import AdamW, OrthDion
from simdist.testing import check_method
from simdist.timing.overlap import Dataflow
from simdist.workloads import ByteGPT
"""


def render_method(kind: str) -> str:
    """Return the source of ``method.py``, or raise InputError for an unknown kind."""
    kind = "compression" if kind == "compressor" else kind
    if kind not in METHODS:
        raise InputError(f"--method: got {kind!r}; expected one of {', '.join(METHODS)}.{suggest(kind, METHODS)}")
    key, instance = METHODS[kind]
    section, _, field = key.partition(".")
    imports, _, definitions = (TEMPLATES / f"{kind}.txt").read_text(encoding="utf-8").partition("\n\n\n")
    return Template((TEMPLATES / "script.txt").read_text(encoding="utf-8")).substitute(
        kind=kind,
        imports=_merge_imports(imports + _IMPORTS),
        definitions=definitions.strip(),
        instance=instance,
        key=key,
        section=f'"{section}": {{"{field}": METHOD}}' if field else f'"{section}": METHOD',
    )


def _merge_imports(source: str) -> str:
    """Return import statements with one sorted line for each module of simdist, after those of other libraries."""
    names: dict[str, set[str]] = {}
    for module, imported in re.findall(r"from (simdist\S*) import (.+)", source):
        names.setdefault(module, set()).update(imported.split(", "))
    lines = (f"from {module} import {', '.join(sorted(names[module]))}" for module in sorted(names))
    return source.partition("from simdist")[0] + "\n".join(["import simdist", *lines])
