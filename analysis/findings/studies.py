"""The studies behind docs/findings.md. Each is one resumable command and has a quick version.

    python -m analysis.findings.studies small --quick                   # minutes: a smoke test
    python -m analysis.findings.studies small --parallel 2              # the full study
    python -m analysis.findings.studies small --parallel 2 --collect    # also rewrite its CSV files

Each study starts from the settings in a preceding study's ``tuning.csv``; design.md describes them all.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pandas as pd

import simdist
from analysis.findings.collect import collect
from analysis.findings.recompute import CONTESTANTS, EQUAL_STEPS, LOW_RANK, PAPER_EF, rate
from scenarios import encoded_optimizers, optimizers_study
from scenarios.optimizers_study import CODE, RATIOS, around
from simdist import Scenario, StudySettings, TuningSettings
from simdist._src.base.errors import SimdistError
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.runs.scenario.loading import override
from simdist.optimizers import AdaOrthDion

HERE = Path(__file__).parent
FIRST = optimizers_study.study()
LR, AUXILIARY, DECAY = RATIOS
#: denser near the crossovers, which are interpolated
BANDWIDTHS = [f"{mbit}Mbit/s" for mbit in (10, 30, 100, 200, 300, 500, 1000, 1500, 2000, 3000, 5000, 10000)]
MOMENTA = [0.0, 0.5, 0.75, 0.875, 0.9375, 0.96875]
#: the libraries' own switches for the kernels of a processor without vector units; read when they are loaded
OLD_PROCESSOR = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE"}
Methods = dict[str, dict[str, Any]]


def chosen(study: str) -> Methods:
    """Return each method's overrides, including the settings that a study tuned."""
    return _with_tuning(study, {label: FIRST.methods[label] for label in CONTESTANTS})


def _with_tuning(study: str, methods: Methods) -> Methods:
    tried = pd.read_csv(HERE / study / "tuning.csv")
    settings = dict(tried[tried.chosen].drop_duplicates("method")[["method", "settings"]].to_numpy())
    return {label: {**own, **json.loads(settings[label])} for label, own in methods.items()}


def small() -> StudySettings:
    """Seven methods, four keys of each tuned."""
    return _study("small", _alone(FIRST.base), FIRST.methods, FIRST.tuning)


def ranks() -> StudySettings:
    """Other ranks, adaptive rank, and QR without sign correction."""
    best, methods = chosen("small"), {}
    for name, share in {"d/8": 0.125, "d/2": 0.5, "d": 1.0}.items():
        # at full rank the paper's error-feedback residual is zero
        for label in ["Dion", LOW_RANK, *([PAPER_EF] if share < 1 else [])]:
            methods[f"{label}, rank {name}"] = {**best[label], "optimizer.rank_fraction": share}
    methods["Adaptive rank"] = {**best[LOW_RANK], "optimizer": AdaOrthDion(**CODE), "diagnostics.every": 10}
    methods["Raw QR"] = {**best[LOW_RANK], "optimizer.right_factor": "qr_raw"}
    return _study("ranks", _alone(FIRST.base), methods, _retune(methods, (100,), 10, but=(AUXILIARY, DECAY)))


def memory() -> StudySettings:
    """The paper's error feedback over its whole range, each ``beta`` with a learning rate of its own."""
    best = chosen("small")[PAPER_EF]
    methods = {f"{PAPER_EF}, beta {beta:g}": {**best, "optimizer.beta": beta} for beta in (0.0, 0.3, 0.5, 0.8, 0.95)}
    tuning = _retune(methods, (100, 101), 6, but=("optimizer.beta", AUXILIARY, DECAY))
    return _study("memory", _alone(FIRST.base), methods, tuning)


def text() -> StudySettings:
    """The King James Bible in place of source code."""
    base, methods = override(_alone(FIRST.base), {"workload.corpus": "kjv"}), chosen("small")
    return _study("text", base, methods, _retune(methods, (100,), 12, but=(DECAY,)))


def processor() -> StudySettings:
    """Runs of ``small`` by the kernels of another processor: they differ by rounding alone."""
    return _study("processor", _alone(FIRST.base), chosen("small"), seeds=3)


def alone() -> StudySettings:
    """The main job's model on one worker: its tuning, and runs that differ from ``large`` by rounding alone."""
    methods = chosen("small")
    return _study("alone", _alone(_main_job()), methods, _retune(methods, (100,), 16), seeds=6)


def large() -> StudySettings:
    """The main job, on two islands of four workers."""
    return _study("large", _main_job(), chosen("alone"), seeds=6)


def shorter() -> StudySettings:
    """The tuning for ``equal_time``, on one worker."""
    methods = _in_equal_time()
    return _study("shorter", _alone(_main_job()), methods, _retune(methods, (100,), 16), seeds=2)


def equal_time() -> StudySettings:
    """Muon in the simulated time that low rank takes for the main job: fewer steps, and settings for just these."""
    methods = _with_tuning("shorter", _in_equal_time())
    return _study("equal_time", override(_main_job(), {"evaluation.every": 0}), methods, seeds=6)


def _in_equal_time() -> Methods:
    base = _main_job()
    methods = {}
    for bandwidth, steps in EQUAL_STEPS.items():
        fewer = {"steps": steps, "lr_schedule.warmup": steps * base.lr_schedule.warmup // base.steps}
        methods[f"Muon at {rate(bandwidth)}"] = {**chosen("alone")["Muon"], **fewer, "checkpoint.every": steps}
    return methods


def _main_job() -> Scenario:
    job = encoded_optimizers.scenario()
    plain = {"overlap": "none", "mesh.one_hop": False}  # retime.py times the same steps under the better schedule
    return override(FIRST.base, {"workload": job.workload, "steps": 200, "evaluation.every": 20, **plain})


def _alone(base: Scenario) -> Scenario:
    """Return the same training on one worker with the global batch, evaluated only at the end."""
    one = {"mesh.replicas": 1, "mesh.shards": 1, "network": {"topology": "star"}, "engine.name": "inline"}
    batch = base.to_dict()["workload"]["batch"] * base.workers
    return override(base, {**one, "workload.batch": batch, "evaluation.every": 0})


def _retune(methods: Methods, seeds: tuple[int, ...], trials: int, but: tuple[str, ...] = ()) -> TuningSettings:
    """Return tuning grids centered on the values in ``methods``, except for the keys in ``but``."""
    assert FIRST.tuning is not None
    tuned = {key for grids in FIRST.tuning.methods.values() for key in grids} - {*but}
    grids = {label: {key: _beside(key, own) for key in own if key in tuned} for label, own in methods.items()}
    return TuningSettings(methods=grids, seeds=seeds, trials=trials)


def _beside(key: str, method: Mapping[str, Any]) -> list[float]:
    """Return a key's value and its neighbours."""
    if key in RATIOS:
        return around(key, method[key])
    values = MOMENTA
    if key == "optimizer.beta":
        paper = method["optimizer"].error_feedback == "paper"
        values = [round(0.9**power, 3) for power in range(6)] if paper else [1 - mu for mu in MOMENTA]
    at = min(range(len(values)), key=lambda at: abs(values[at] - method[key]))
    return values[max(0, at - 1) : at + 2]


def _study(
    name: str, base: Scenario, methods: Methods, tuning: TuningSettings | None = None, seeds: int = len(FIRST.seeds)
) -> StudySettings:
    return StudySettings(
        name=f"optimizers-{name}",
        budgets=(),
        base=base,
        methods=methods,
        tuning=tuning,
        seeds=FIRST.seeds[:seeds],
        networks={"network.bandwidth": BANDWIDTHS} if base.workers > 1 else {},
        quick={key: value for key, value in FIRST.quick.items() if tuning or not key.startswith("tuning")},
    )


#: in dependency order
STUDIES: dict[str, Callable[[], StudySettings]] = {
    study.__name__: study for study in (small, alone, large, shorter, equal_time, ranks, memory, text, processor)
}


def main() -> None:
    """Run one study and write its report."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("study", choices=STUDIES)
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--quick", action="store_true", help="run a reduced version")
    form.add_argument("--collect", action="store_true", help="rewrite the study's CSV files")
    parser.add_argument("--parallel", type=int, help="number of concurrent runs")
    parser.add_argument("--out", help="output folder; an existing study is resumed")
    given = parser.parse_args()
    if STUDIES[given.study] is processor and not OLD_PROCESSOR.items() <= os.environ.items():
        os.execve(sys.executable, sys.orig_argv, {**os.environ, **OLD_PROCESSOR})
    try:
        runs = simdist.study(STUDIES[given.study](), given.out, quick=given.quick, parallel=given.parallel)
        folder = runs[0].folder.parents[1]
        if given.collect:
            collect(folder, HERE / given.study)
        report_command([folder], None)
    except SimdistError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
