"""Contents of ``environment.json``: the code, data and machines a run used, and any changes when it was resumed.

====================== =================================================================================================
``format_version``     version of the folder format (:mod:`simdist._src.base.files.folder_format`)
``numerics_revision``  numerics revision at the first step (:mod:`simdist._src.runs.storage.numerics`)
``numerics_changes``   one item per resume under another revision: ``after_step`` and ``revision``
``timing_revision``    revision of the timing model that gave the stored times
``seed``               the scenario's seed
``scenario_sha256``    hash of the content of ``scenario.yaml``; a run with an edited scenario cannot be retimed
``data_sha256``        hash of the training data
``data_partition``     who holds what (:class:`.schemas.DataPartition`); absent without a partition
``model``              a ``transformers`` model's ``settings`` and resolved ``config``, from which the run rebuilds it,
                       and the ``commits`` of what it takes from huggingface.co
``initial``            checksums of the initial ``weights`` and ``buffers`` (:mod:`simdist._src.runs.start_state`)
``libraries``          versions of the further packages that the model and the method compute with
``own_code``           sha256 for each user class or function (``FILE.py:Name``) that the scenario names
``dependencies``       hashes of the code and values that each of these reads (:mod:`simdist._src.runs.user_code`)
``modified_by_run``    the names of those that the run itself modified, such as a counter
``arithmetic``         see :mod:`.machine.numerics_fingerprint`; absent for ``simdist plan``
``notes``              warnings issued before the first step, such as omissions and unused settings
``arithmetic_changes`` one item per change of fingerprint: ``after_step`` and ``arithmetic``
``nodes``              one item per machine, including those used after a resume: ``after_step``, ``name``,
                       ``versions`` and ``arithmetic``
``code_changes``       one item per resume with changed user code: ``after_step`` and ``files``
``mesh_changes``       one item per resume on another mesh (:class:`simdist._src.runs.storage.schemas.MeshChange`)
``versions``           Python and package versions
``git_revision``       revision of the simdist source
``host``               name, platform, architecture and number of CPUs
``command``            the command line
``resumed``            the previous four entries for each resume in another process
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
from simdist._src.base.machine.numerics_fingerprint import (
    FINGERPRINT_TITLES,
    NodeInfo,
    NumericsFingerprint,
    describe_mismatches,
    diff_fingerprints,
    merge_fingerprints,
)
from simdist._src.runs.storage.arguments.masking import mask_command

#: packages whose versions a result may depend on
PACKAGES = ("torch", "numpy", "ray", "pyarrow", "networkx", "pydantic")
#: the results that do not depend on numerics, for warnings
_UNAFFECTED = "the ledger and simulated times are unaffected, unless the method's messages depend on tensor values"


def latest_fingerprint(environment: Mapping[str, Any]) -> NumericsFingerprint:
    """Return the CPU and torch build properties that determined rounding in a run's latest steps.

    The result is empty if the run comes from an older version that did not record them.
    """
    fingerprint: NumericsFingerprint = environment.get("arithmetic") or {}
    for change in environment.get("arithmetic_changes") or []:
        fingerprint = change["arithmetic"]
    return fingerprint


def record_nodes(
    environment: Mapping[str, Any], nodes: Sequence[NodeInfo], after_step: int
) -> tuple[dict[str, Any], list[str]]:
    """Record which machines compute the steps after ``after_step``, and check that they round floats identically.

    Args:
        environment: the contents of ``environment.json`` so far.
        nodes: the machine description from each computing process.
        after_step: 0 for a new run, else the step of the checkpoint being resumed.

    Returns:
        The updated environment, and warnings about machines that round differently.
    """
    current = merge_fingerprints([node.arithmetic for node in nodes])
    kept = [change for change in environment.get("arithmetic_changes") or [] if change["after_step"] < after_step]
    updated = {key: value for key, value in environment.items() if key != "arithmetic_changes"}
    updated["nodes"] = _merge_nodes(environment.get("nodes") or [], nodes, after_step)
    warnings = []
    if after_step == 0:
        updated["arithmetic"] = current
    else:
        previous = latest_fingerprint({**updated, "arithmetic_changes": kept})
        if changes := diff_fingerprints(previous, current):
            kept.append({"after_step": after_step, "arithmetic": current})
            details = "; ".join(changes) if previous else "the earlier numerics were not recorded"
            warnings.append(
                f"the numerics differ from those used up to step {after_step}: {details}. From here on, parameters "
                f"will not be bitwise equal to those of an uninterrupted run ({_UNAFFECTED})"
            )
    if kept:
        updated["arithmetic_changes"] = kept
    if mixed := describe_mismatches([(node.name, node.arithmetic) for node in nodes], FINGERPRINT_TITLES):
        warnings.append(
            f"the nodes of this run have different numerics ({mixed}): parameters will not be bitwise equal to those "
            f"of a run on one processor type ({_UNAFFECTED})"
        )
    return updated, warnings


def _merge_nodes(known: Sequence[Mapping[str, Any]], nodes: Sequence[NodeInfo], after_step: int) -> list[Any]:
    """Return the ``nodes`` entry: the machines of earlier steps, plus the current ones if they differ."""
    before = [node for node in known if node["after_step"] < after_step]
    now: list[dict[str, Any]] = []
    for node in map(asdict, nodes):  # one item per machine, not per process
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
            **{name: find_version(name) or "not installed" for name in PACKAGES},
        },
        "git_revision": _git_revision(),
        "host": {
            "name": platform.node(),
            "platform": platform.platform(),
            "processor": platform.machine(),
            "cpus": os.cpu_count(),
        },
        "command": mask_command(sys.argv),
    }


# Cached, because the imported code cannot change and a sweep would repeat these lookups for every run.


@cache
def find_version(package: str) -> str | None:
    """Return the installed version of a package, or None if it is missing."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


@cache
def _git_revision() -> str | None:
    """Return the git revision of simdist's source, with ``+`` appended if modified; None if unknown."""
    here = Path(__file__).resolve().parent
    try:
        result = subprocess.run(
            ["git", "-C", str(here), "describe", "--always", "--abbrev=40", "--dirty=+", "--exclude=*"],
            capture_output=True,
            text=True,
            timeout=10,
            check=True,
        )
    except OSError, subprocess.SubprocessError:
        return None
    return result.stdout.strip()
