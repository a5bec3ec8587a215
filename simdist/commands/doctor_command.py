"""``simdist doctor``: what is installed and on which machine, and a small run whose bytes are held to their formula."""

from __future__ import annotations

import math
import os
import platform
import shlex
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

from simdist.errors import DISTRIBUTION, InputError, SimdistError
from simdist.machine.limits import machine_memory
from simdist.machine.tempdirs import own_folder
from simdist.results.io.run_reader import read_run
from simdist.results.io.schemas import Summary, read_json
from simdist.runs import runner
from simdist.runs.builders import build_task
from simdist.scenario import Scenario
from simdist.units import format_size

#: a clone, or where packages are installed
HOME = Path(__file__).parents[2]
#: a decoder whose every dimension the shards divide, so that nothing is padded
TRIAL: dict[str, Any] = {
    "name": "doctor",
    "steps": 20,
    "workload": {"name": "byte_gpt", "width": 32, "depth": 2, "heads": 2, "context": 32, "batch": 4},
    "mesh": {"shards": 4},
    "optimizer": {"name": "adamw", "lr": 0.01},
}


def doctor_command() -> dict[str, Any]:
    """Print what there is and how a small run went, and return the same as plain data.

    Raises:
        InputError: when something is wrong, with what to do about each thing.
    """
    found: dict[str, Any] = {}
    wrong: list[str] = []
    for title, value, problem in _checks():
        found[title] = value
        print(f"{title:<24}{value}{' (!)' if problem else ''}")
        if problem:
            wrong.append(problem)
    if wrong:
        raise InputError("something is wrong here:\n" + "\n".join(f"  {one}" for one in wrong))
    print("All is well.")
    return found


def _checks() -> Iterator[tuple[str, str, str]]:
    """Yield what is looked at, what was found, and what to do where that is wrong."""
    try:
        own = metadata.metadata(DISTRIBUTION)
    except metadata.PackageNotFoundError:
        raise InputError(
            f"got simdist from {HOME}, where it is not installed; expected it installed, as pip knows what it needs: "
            f"pip install {shlex.quote(str(HOME))}"
        ) from None
    wanted = str(own["Requires-Python"])
    problem = f"Python: expected {wanted}: make install PYTHON=python3.12"
    yield (
        "Python",
        f"{platform.python_version()} in {sys.prefix}",
        "" if _fits(platform.python_version(), wanted) else problem,
    )
    yield "simdist", f"{own['Version']} in {HOME / 'simdist'}", ""
    needed, extras = _requirements()
    for name, range_ in needed.items():
        version = _version(name)
        well = version is not None and _fits(version, range_)
        if not well or name in ("torch", "ray"):
            yield name, version or "missing", "" if well else f"{name}: pip install '{name}{range_}'"
    for extra, names in extras.items():
        missing = [name for name in names if _version(name) is None]
        yield f"extra {extra}", f"not there: pip install {' '.join(missing)}" if missing else "there", ""
    yield "cores", str(len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()), ""
    yield "memory", f"{machine_memory() / 1e9:.1f} GB", ""
    yield "GPU", _gpu(), ""
    yield _trial()


def _requirements() -> tuple[dict[str, str], dict[str, list[str]]]:
    """Return the ranges of what simdist needs, and what its extras for users bring, as its metadata has them."""
    from packaging.requirements import Requirement

    needed: dict[str, str] = {}
    extras: dict[str, list[str]] = {}
    for line in metadata.requires(DISTRIBUTION) or []:
        one = Requirement(line)
        if one.marker is None or one.marker.evaluate({"extra": ""}):
            needed[one.name] = str(one.specifier)
            continue
        for extra in metadata.metadata(DISTRIBUTION).get_all("Provides-Extra") or []:
            if extra not in ("all", "dev", "docs") and one.marker.evaluate({"extra": extra}):
                extras.setdefault(extra, []).append(one.name)
    return needed, extras


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def _fits(version: str, range_: str) -> bool:
    from packaging.specifiers import SpecifierSet

    return SpecifierSet(range_).contains(version, prereleases=True)


def _gpu() -> str:
    import torch

    if not torch.cuda.is_available():
        return "none that torch can use; everything runs without"
    one = torch.cuda.get_device_properties(0)
    return f"{torch.cuda.device_count()} x {one.name}, {format_size(one.total_memory)}: engine.device=cuda uses it"


def _trial() -> tuple[str, str, str]:
    """Train on four emulated workers, and hold what they sent to the closed form of FSDP."""
    scenario = Scenario.from_dict(TRIAL)
    try:
        with own_folder() as above:
            run = read_run(runner.run(scenario, out=above / "run", progress=False))
            summary = read_json(run.path / "summary.json", Summary)
    except SimdistError as error:
        return "self-test", "failed", f"self-test: {error}"
    # each unit is gathered, again for the backward pass but for the root, and reduced: (F - 1) S bytes each time
    travels = sum(
        (2 if unit.root else 3) * 4 * math.prod(param.shape)
        for unit in build_task(scenario).units
        for param in unit.params
    )
    expected = scenario.steps * (scenario.mesh.shards - 1) * travels
    sent, losses = summary["sent_bytes_total"], run.steps["train_loss"]
    told = (
        f"{scenario.workers} workers, {scenario.steps} steps in {summary['wall_seconds']:.1f} s, loss "
        f"{losses[0]:.2f} to {losses[-1]:.2f}, {sent:,} bytes sent"
    )
    if sent != expected:
        return "self-test", told, f"self-test: got {sent:,} bytes in the ledger; expected {expected:,}: report this"
    if not losses[-1] < losses[0]:
        return "self-test", told, "self-test: the loss did not fall; install torch anew"
    return "self-test", f"{told}, as the formula says", ""
