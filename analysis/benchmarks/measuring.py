"""Sample each side in a fresh process, interleaving the sides so that noise affects them equally."""

from __future__ import annotations

import json
import os
import platform
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any

from analysis.benchmarks.case import ROOT, Case, Question, Round, Sample, Side
from simdist._src.base.errors import DISTRIBUTION

PACKAGES = (DISTRIBUTION, "torch", "numpy", "numba", "ray", "pyarrow", "pandas")
#: Environment variable that holds a side's launch time on the system-wide clock.
STARTED = "BENCHMARK_STARTED"


class SideFailed(Exception):
    """Raised when a side fails or its losses disagree with those of its peer.

    Args:
        reason: a summary without paths, which is stored in the results.
        output: the command and its output, which are only printed.
    """

    def __init__(self, reason: str, output: str) -> None:
        super().__init__(f"{reason}\n{output}")
        self.reason = reason


class Sampler:
    """Runs the sides of a case and collects their samples.

    Args:
        threads: default number of torch threads.
        tell: callback for progress messages.
    """

    def __init__(self, threads: int, tell: Callable[[str], None]) -> None:
        self._threads = threads
        self._tell = tell
        self._tuned: dict[tuple[str, ...], tuple[str, ...]] = {}

    def measure(self, case: Case) -> dict[str, Any]:
        """Measure a case and return its entry of ``results.json``.

        A side that fails is listed under ``failed`` and loses its samples. The other sides continue.
        """
        load, began = os.getloadavg(), time.monotonic()
        rounds: list[dict[str, Sample]] = [{} for _ in range(case.rounds)]
        described: dict[str, Any] = {}
        failed: dict[str, str] = {}
        for number, found in enumerate(rounds, 1):
            for side in case.sides:
                if side.name in failed or (side.once and number > 1):
                    continue
                self._tell(f"{case.name}, round {number} of {case.rounds}: {side.name}")
                try:
                    argv = self._tune(side, case.limit_seconds)
                    described[side.name] = {"says": side.says, "argv": [word.replace(f"{ROOT}/", "") for word in argv]}
                    found[side.name] = self._sample(side, argv, case.limit_seconds)
                    check_agreement(case, found)
                except SideFailed as error:
                    self._tell(f"{side.name} failed: {error}")
                    failed[side.name] = error.reason
                    for samples in rounds:
                        samples.pop(side.name, None)
        return {
            "sides": described,
            "failed": failed,
            "findings": [answered(question, rounds) for question in case.questions],
            "rounds": rounds,
            "seconds": round(time.monotonic() - began, 1),
            "load_average_before": load,
            "load_average_after": os.getloadavg(),
        }

    def _tune(self, side: Side, limit: float) -> tuple[str, ...]:
        if side.tuned is None:
            return side.argv
        if side.tuned not in self._tuned:
            self._tuned[side.tuned] = tuple(self._sample(replace(side, reports=True), side.tuned, limit)["arguments"])
        return (*side.argv, *self._tuned[side.tuned])

    def _sample(self, side: Side, argv: tuple[str, ...], limit: float) -> Sample:
        threads = side.threads or self._threads
        with tempfile.TemporaryDirectory(prefix="simdist-benchmark-") as scratch:

            def command(python: Path | str, words: tuple[str, ...]) -> list[str]:
                return [str(python), *(word.replace("{scratch}", scratch) for word in words)]

            if side.before is not None:
                run(command(sys.executable, side.before), threads, limit, reports=False)
            return run(command(side.python or sys.executable, argv), threads, limit, side.reports)


def run(command: list[str], threads: int, limit: float, reports: bool) -> Sample:
    """Run one command and return what it printed as JSON, with its wall and CPU seconds.

    Raises:
        SideFailed: when it fails, runs too long or prints no JSON.
    """
    count = str(threads)
    environment = {**os.environ, "OMP_NUM_THREADS": count, "MKL_NUM_THREADS": count, "PYTHONUNBUFFERED": "1"}
    environment["SIMDIST_PLAN_CACHE"] = "0"  # a later round must not find the recordings of an earlier one
    before, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
    environment[STARTED] = repr(began)
    # A new process group lets us stop the side together with its children.
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env=environment,
        start_new_session=True,
    ) as process:
        try:
            out, err = process.communicate(timeout=limit)
        except BaseException as error:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()  # Not communicate(): a descendant in another session may keep the pipes open.
            if isinstance(error, subprocess.TimeoutExpired):
                raise SideFailed(f"not done within {limit:g} s", " ".join(command)) from None
            raise
    wall, after = time.monotonic() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
    if process.returncode:
        raise SideFailed(f"exit status {process.returncode}", f"{' '.join(command)}\n{err[-3000:]}")
    said: dict[str, Any] = {}
    if reports:
        try:
            said = json.loads(out.strip().splitlines()[-1])
        except (IndexError, ValueError) as error:
            raise SideFailed("printed no JSON", f"{' '.join(command)}\n{out[-3000:]}{err[-3000:]}") from error
    cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return {**said, "wall_seconds": wall, "cpu_seconds": cpu}


def check_agreement(case: Case, found: Round) -> None:
    """Check that the sides sampled so far report the same losses, if they should do the same work.

    Raises:
        SideFailed: if the losses differ.
    """
    for first, *others in case.agree:
        for other in others:
            if first in found and other in found:
                pairs = list(zip(found[first]["losses"], found[other]["losses"], strict=False))
                if not pairs or not all(abs(a - b) <= case.tolerance * abs(a) for a, b in pairs):
                    reason = f"the losses of {first!r} and {other!r} differ by more than {case.tolerance:g}"
                    raise SideFailed(reason, str(pairs))
                hashes = [found[side].get("params_sha256") for side in (first, other)]
                if not case.tolerance and hashes[0] != hashes[1]:
                    raise SideFailed(f"the parameters of {first!r} and {other!r} differ", str(hashes))


def answered(question: Question, rounds: Sequence[Round]) -> dict[str, Any]:
    """Return a question's values and ratios for each round in which both the side and its peer ran."""
    side, peer = question.side, question.peer
    shared = [found for found in rounds if side in found and (peer is None or peer in found)]
    metrics = {
        metric.name: {
            "unit": metric.unit,
            "values": [metric.read(found[side]) for found in shared],
            "ratios": [metric.read(found[side]) / metric.read(found[peer]) for found in shared]
            if peer and metric.relative
            else [],
        }
        for metric in question.metrics
    }
    return {"what": question.what, "side": side, "peer": peer, "point": question.point, "metrics": metrics}


def stamp() -> dict[str, Any]:
    """Return the date and source revision of a measurement."""
    git = ["git", "-C", str(ROOT), "describe", "--always", "--abbrev=40", "--dirty=+", "--exclude=*"]
    found = subprocess.run(git, capture_output=True, text=True, check=False) if shutil.which("git") else None
    return {
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "git_revision": found.stdout.strip() if found is not None and found.returncode == 0 else None,
    }


def machine() -> dict[str, Any]:
    """Describe the hardware and software versions."""
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
        model = next((line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")), None)
    except OSError:
        model = None
    return {
        "cpus": os.cpu_count(),
        "processor": model or platform.processor() or platform.machine(),
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "platform": platform.platform(),
        "python": platform.python_version(),
        "versions": {package: metadata.version(package) for package in PACKAGES},
    }
