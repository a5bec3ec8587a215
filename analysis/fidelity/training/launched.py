"""Predict the measured training steps by running the measured script, ``worker.py``, under ``simdist launch``.

Each method and host count is launched once, and retimed for every link rate. The network model and the compute profiles
are those of :mod:`analysis.fidelity.training.predict`, so nothing is fitted to the step times.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import simdist
from analysis.fidelity.training.measure import HERE, STEPS, WARMUP, Measured, profile_file
from analysis.fidelity.training.predict import Prediction, count_frame_bytes, network
from simdist._src.base.errors import RunError

#: Stands in for the ``tc`` command, with which the script reads the byte counter of a link that exists only on the test
#: bed. The predicted bytes come from the ledger.
_IDLE_COUNTER = """#!/bin/sh\necho '[{"bytes": 0}]'\n"""


def predict_launched(cases: Sequence[Measured]) -> list[Prediction]:
    """Return the prediction for each case."""
    with tempfile.TemporaryDirectory(prefix="simdist-fidelity-") as scratch:
        scripts = dict.fromkeys((case.method, case.members) for case in cases)
        runs = {script: launch_worker(*script, Path(scratch)) for script in scripts}
        return [retime_case(runs[case.method, case.members], case) for case in cases]


def launch_worker(method: str, members: int, scratch: Path) -> Path:
    """Launch the script with the arguments of the measurement, and return its run folder under ``scratch``.

    Raises:
        RunError: if the launch fails.
    """
    counter, folder = scratch / "tc", scratch / f"{method}_{members}"
    counter.write_text(_IDLE_COUNTER, "utf-8")
    counter.chmod(0o755)
    options = ["--workers", members, "--out", folder, HERE / "worker.py", method, STEPS[method], WARMUP]
    done = subprocess.run(
        [sys.executable, "-m", "simdist", "launch", *map(str, options)],
        env={**os.environ, "PATH": os.pathsep.join([str(scratch), *os.get_exec_path()])},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise RunError(f"launching {method} on {members} ranks failed:\n{done.stderr[-3000:]}")
    return folder


def retime_case(folder: Path, case: Measured) -> Prediction:
    """Retime a launched run for a case's links. As in the measurement, the result is the median after warm-up."""
    settings = {
        **{f"network.{key}": value for key, value in network(case.rate, case.members).items()},
        "compute.profile": str(profile_file(case.method, case.members)),
        # The measurements ran on CPUs, which have no streams.
        "overlap.device_streams": False,
    }
    [run] = simdist.retime(folder, settings)
    steps, ledger = run.steps, run.ledger
    return Prediction(
        case,
        statistics.median(steps.simulated_seconds.diff()[WARMUP:]),
        statistics.median(steps.compute_seconds[WARMUP:]),
        int(ledger.payload_bytes[ledger.step > WARMUP].max()),
        count_frame_bytes(statistics.median(steps.sent_bytes_per_worker[WARMUP:]), case),
    )
