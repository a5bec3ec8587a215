"""``simdist doctor``: report the installation and hardware, and check a small run's bytes against FSDP's formula."""

from __future__ import annotations

import math
import platform
import shlex
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

import torch

from simdist._src.base.errors import DISTRIBUTION, InputError, SimdistError
from simdist._src.base.machine.limits import count_cores, machine_memory
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.settings.units import format_size
from simdist._src.frontend.commands.gpu_report import report_checks
from simdist._src.runs import runner
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.environment import find_version
from simdist._src.runs.storage.run_reader import read_run

#: The source checkout or site-packages folder that contains simdist.
INSTALL_ROOT = Path(__file__).parents[4]
#: The self-test scenario. Every dimension is divisible by the number of shards, so nothing is padded.
SELF_TEST_SCENARIO: dict[str, Any] = {
    "name": "doctor",
    "steps": 20,
    "workload": {"name": "byte_gpt", "width": 32, "depth": 2, "heads": 2, "context": 32, "batch": 4},
    "mesh": {"shards": 4},
    "optimizer": {"name": "adamw", "lr": 0.01},
}


def doctor_command(gpu: str | None = None) -> dict[str, Any]:
    """Print the result of each check and return the results as plain data.

    Args:
        gpu: the name of this machine's GPU, which is then tested too. It may be empty.

    Raises:
        InputError: if a check of the installation fails, with a remedy for each.
        RunError: if a check of the GPU fails.
    """
    gpu_checks = {}
    if gpu is not None:
        from simdist._src.frontend.checks.gpu_checks import list_checks

        gpu_checks = list_checks(gpu)
    results: dict[str, Any] = {}
    problems: list[str] = []
    for title, value, problem in _checks():
        results[title] = value
        print(f"{title:<24}{value}{' (!)' if problem else ''}")
        if problem:
            problems.append(problem)
    if gpu_checks:
        results["GPU checks"] = report_checks(gpu_checks, dict(results))
    if problems:
        raise InputError("some checks failed:\n" + "\n".join(f"  {line}" for line in problems))
    print("All checks passed.")
    return results


def _checks() -> Iterator[tuple[str, str, str]]:
    """Yield a (title, result, remedy) tuple for each check. The remedy is empty if the check passed."""
    try:
        package = metadata.metadata(DISTRIBUTION)
    except metadata.PackageNotFoundError:
        raise InputError(
            f"simdist was imported from {INSTALL_ROOT} but is not installed, so its requirements are unknown; install "
            "it "
            f"with: pip install {shlex.quote(str(INSTALL_ROOT))}"
        ) from None
    python_range = str(package["Requires-Python"])
    problem = f"Python: expected {python_range}: make install PYTHON=python3.14"
    yield (
        "Python",
        f"{platform.python_version()} in {sys.prefix}",
        "" if _satisfies(platform.python_version(), python_range) else problem,
    )
    yield "simdist", f"{package['Version']} in {INSTALL_ROOT / 'simdist'}", ""
    needed, extras = _requirements()
    for name, range_ in needed.items():
        version = find_version(name)
        satisfied = version is not None and _satisfies(version, range_)
        if not satisfied or name in ("torch", "ray"):
            yield name, version or "missing", "" if satisfied else f"{name}: pip install '{name}{range_}'"
    for extra, names in extras.items():
        missing = [name for name in names if find_version(name) is None]
        yield f"extra {extra}", f"not installed: pip install {' '.join(missing)}" if missing else "installed", ""
    yield "cores", str(count_cores()), ""
    yield "memory", f"{machine_memory() / 1e9:.1f} GB", ""
    yield "GPU", _gpu(), ""
    yield _self_test()


def _requirements() -> tuple[dict[str, str], dict[str, list[str]]]:
    """Return the version range of each requirement and the packages of each user-facing extra."""
    from packaging.requirements import Requirement

    needed: dict[str, str] = {}
    extras: dict[str, list[str]] = {}
    for line in metadata.requires(DISTRIBUTION) or []:
        requirement = Requirement(line)
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            needed[requirement.name] = str(requirement.specifier)
            continue
        for extra in metadata.metadata(DISTRIBUTION).get_all("Provides-Extra") or []:
            if extra not in ("all", "dev", "docs") and requirement.marker.evaluate({"extra": extra}):
                extras.setdefault(extra, []).append(requirement.name)
    return needed, extras


def _satisfies(version: str, range_: str) -> bool:
    from packaging.specifiers import SpecifierSet

    return SpecifierSet(range_).contains(version, prereleases=True)


def _gpu() -> str:
    if not torch.cuda.is_available():
        return "none available to torch; simdist does not need one"
    device = torch.cuda.get_device_properties(0)
    size = format_size(device.total_memory)
    return f"{torch.cuda.device_count()} x {device.name}, {size}, CUDA {torch.version.cuda} (engine.device=cuda)"


def _self_test() -> tuple[str, str, str]:
    """Train on four emulated workers and compare the bytes sent with the analytical byte count for FSDP."""
    scenario = Scenario.from_dict(SELF_TEST_SCENARIO)
    try:
        with locked_tempdir() as scratch:
            run = read_run(runner.run(scenario, out=scratch / "run", progress=False))
    except SimdistError as error:
        return "self-test", "failed", f"self-test: {error}"
    # A unit of S bytes on F shards costs (F - 1) S bytes per collective: a forward all-gather, a backward all-gather
    # (except for the root) and a reduce-scatter.
    payload_bytes = sum(
        (2 if unit.root else 3) * 4 * math.prod(param.shape)
        for unit in build_task(scenario).units
        for param in unit.params
    )
    expected = scenario.steps * (scenario.mesh.shards - 1) * payload_bytes
    sent, losses = run.summary["sent_bytes_total"], run.steps["train_loss"]
    description = (
        f"{scenario.workers} workers, {scenario.steps} steps in {run.summary['wall_seconds']:.1f} s, loss "
        f"{losses[0]:.2f} to {losses[-1]:.2f}, {sent:,} bytes sent"
    )
    if sent != expected:
        return (
            "self-test",
            description,
            f"self-test: got {sent:,} bytes in the ledger; expected {expected:,}: please report this bug",
        )
    if not losses[-1] < losses[0]:
        return "self-test", description, "self-test: the loss did not decrease; reinstall torch"
    return "self-test", f"{description}, matching the closed form", ""
