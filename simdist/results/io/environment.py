"""``environment.json``: what a run depends on besides its scenario, and where that changed on the way.

====================== =================================================================================================
``format_version``     of the folder (:mod:`simdist.compat.folder_format`)
``numerics_revision``  of the first step (:mod:`simdist.compat.numerics`)
``numerics_changes``   one item per resume under another revision: ``after_step`` and ``revision``
``seed``               of the scenario
``scenario_sha256``    of the content of ``scenario.yaml``: a run whose scenario was changed since is not re-timed
``data_sha256``        of the training data
``own_code``           ``FILE.py:Name`` for users' classes and functions that the scenario names, each with its sha256
``arithmetic``         what computed the values (:mod:`simdist.machine.numerics_fingerprint`); a plan has none
``notes``              what the run said before its first step: what was left out, what acts on nothing
``arithmetic_changes`` other arithmetic from some step on, an item each: ``after_step`` and ``arithmetic``
``nodes``              on which machines it was computed, an item each: ``after_step``, ``name``, ``versions`` and
                       ``arithmetic``; where the run went on elsewhere, those too
``code_changes``       the user's files that were changed on the way, an item each: ``after_step`` and ``files``
``versions``           of Python and packages
``git_revision``       of this source
``host``               name, platform, architecture and number of CPUs
``command``            what the user called
``resumed``            the last four again, for each time that the run went on in another process
====================== =================================================================================================
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any

from simdist import __version__
from simdist.machine.numerics_fingerprint import TITLES, Arithmetic, Node, differences, merged, told_apart

#: packages whose versions a result may depend on
PACKAGES = ("torch", "numpy", "ray", "pyarrow", "networkx", "pydantic")
#: what does not follow the arithmetic, for messages
_STAYS = "ledger and simulated times are, unless the method's messages follow its values"


def arithmetic_of(environment: Mapping[str, Any]) -> Arithmetic:
    """Return what the latest steps of a run were computed by; empty where an earlier version did not record it."""
    found: Arithmetic = environment.get("arithmetic") or {}
    for change in environment.get("arithmetic_changes") or []:
        found = change["arithmetic"]
    return found


def computing(
    environment: Mapping[str, Any], nodes: Sequence[Node], after_step: int
) -> tuple[dict[str, Any], list[str]]:
    """Return the environment of a run whose steps after one are computed on some nodes, and warnings.

    Args:
        environment: so far.
        nodes: what each process that computes says of its machine.
        after_step: 0 at the start, else the step of the checkpoint that the run goes on from.
    """
    now = merged([node.arithmetic for node in nodes])
    kept = [change for change in environment.get("arithmetic_changes") or [] if change["after_step"] < after_step]
    found = {key: value for key, value in environment.items() if key != "arithmetic_changes"}
    found["nodes"] = _places(environment.get("nodes") or [], nodes, after_step)
    news = []
    if after_step == 0:
        found["arithmetic"] = now
    else:
        was = arithmetic_of({**found, "arithmetic_changes": kept})
        if unlike := differences(was, now):
            kept.append({"after_step": after_step, "arithmetic": now})
            seen = "; ".join(unlike) if was else "what computed them was not recorded"
            news.append(
                f"this is other arithmetic than that of the steps up to {after_step}: {seen}. Parameters from "
                f"here on are not the bits of an uninterrupted run ({_STAYS})"
            )
    if kept:
        found["arithmetic_changes"] = kept
    if mixed := told_apart([(node.name, node.arithmetic) for node in nodes], TITLES):
        news.append(
            f"the nodes of this run compute by different arithmetic ({mixed}): parameters are "
            f"not the bits of a run on one kind of processor ({_STAYS})"
        )
    return found, news


def _places(known: Sequence[Mapping[str, Any]], nodes: Sequence[Node], after_step: int) -> list[Any]:
    """Return ``nodes`` of the environment: what is known of earlier steps, and the machines from here on if others."""
    before = [node for node in known if node["after_step"] < after_step]
    now: list[dict[str, Any]] = []
    for node in map(asdict, nodes):  # several processes of one machine are one item
        if node not in now:
            now.append(node)
    last = max((node["after_step"] for node in before), default=None)
    latest = [{key: node[key] for key in node if key != "after_step"} for node in before if node["after_step"] == last]
    return before if latest == now else before + [{"after_step": after_step, **node} for node in now]


def describe_machine() -> dict[str, Any]:
    """Return versions, host, git revision and command of this process."""
    return {
        "versions": {
            "python": platform.python_version(),
            "simdist": __version__,
            **{name: _version(name) for name in PACKAGES},
        },
        "git_revision": _git_revision(),
        "host": {
            "name": platform.node(),
            "platform": platform.platform(),
            "processor": platform.machine(),
            "cpus": os.cpu_count(),
        },
        "command": sys.argv,
    }


# what this process has imported stays what it was, so neither is looked up for each point of a sweep


@cache
def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "not installed"


@cache
def _git_revision() -> str | None:
    """Return the revision of the source that is running, with ``+`` where it has been changed; None if unknown."""
    here = Path(__file__).resolve().parent
    try:
        found = subprocess.run(
            ["git", "-C", str(here), "describe", "--always", "--abbrev=40", "--dirty=+", "--exclude=*"],
            capture_output=True,
            text=True,
            timeout=10,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return found.stdout.strip()
