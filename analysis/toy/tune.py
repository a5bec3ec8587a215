"""Tune every family of a planned study's toy alike, and write the values that the toy uses. See README.md.

    python -m analysis.toy.tune

Trials that ``trials.csv`` holds are not trained again, so repeating the command resumes it.
"""

from __future__ import annotations

import argparse
import csv
import json
import math
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import simdist
from analysis.search.grid import describe_base
from simdist._src.base.errors import Diverged, InputError
from simdist._src.extras.planner.families import FAMILIES, Knobs, ModelShape, Setting
from simdist._src.extras.studies.grid import TuningGrid
from simdist._src.extras.studies.search import CoordinateSearch, RunLosses
from simdist._src.runs.scenario.default_grids import build_default_grids
from simdist._src.runs.scenario.overrides import override

TRIALS_FILE = Path(__file__).with_name("trials.csv")
SETTINGS_FILE = Path(simdist.__file__).parent / "planner" / "toy_settings.json"
STEPS = 1200
SEED = 100
TRIALS = 24
SHAPE = ModelShape(width=64)
#: Methods that average exactly have the same losses on one replica, which is faster.
ONE_REPLICA = {"mesh.replicas": 1, "workload.batch": 8}
_LOCAL = Knobs(every=12, bits=2)
_OUTER = {"schedule.outer.momentum": 0.6}
_AUXILIARY = {"optimizer.auxiliary.lr": 0.01}
#: By family, the setting that is tuned, the family from whose result its search starts, and its other starting values.
DESIGN: dict[str, tuple[Knobs, str | None, dict[str, Any]]] = {
    "AdamW": (Knobs(), None, {"optimizer.name": "grouped_adamw", "optimizer.lr": 0.01, **_AUXILIARY}),
    "Muon": (Knobs(), None, {"optimizer.lr": 0.02, **_AUXILIARY}),
    "Orth-Dion": (Knobs(rank=1 / 4), None, {"optimizer.lr": 0.08, **_AUXILIARY}),
    "Streaming DiLoCo": (_LOCAL, "AdamW", _OUTER),
    "Streaming Muon": (_LOCAL, "Muon", _OUTER),
    "MuLoCo": (_LOCAL, "Muon", _OUTER),
    "DiLoCo": (_LOCAL, "AdamW", _OUTER),
    "SparseLoCo": (Knobs(every=12), "AdamW", {"schedule.outer.lr": 0.25}),
    "PowerSGD": (Knobs(rank=1 / 16), "AdamW", {}),
    "DeMo": (Knobs(k=32), None, {"optimizer.lr": 0.008}),
}
_EXACT = ("AdamW", "Muon", "Orth-Dion")


def describe_start(family: str, chosen: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the values at which a family's search starts, given the results of the families before it."""
    _, parent, values = DESIGN[family]
    return {**chosen[parent], **values} if parent else values


def build_scenario(family: str, values: Mapping[str, Any]) -> simdist.Scenario:
    """Return the toy with a family's tuned setting at some values."""
    setting = Setting(next(found for found in FAMILIES if found.label == family), DESIGN[family][0])
    base = simdist.Scenario.from_dict({**describe_base(STEPS), "wire": {}, "seed": SEED})
    method = override(base, setting.build_overrides(SHAPE) | (ONE_REPLICA if family in _EXACT else {}))
    return override(method, values)


def read_trials() -> dict[tuple[str, str], float]:
    """Return the stored final losses by family and by the JSON of the tuned values."""
    if not TRIALS_FILE.exists():
        return {}
    with TRIALS_FILE.open(encoding="utf-8") as file:
        return {(row["family"], row["values"]): float(row["loss"]) for row in csv.DictReader(file)}


def train_trial(family: str, values: Mapping[str, Any]) -> float:
    """Return a trial's final validation loss, which is infinite if it diverges. A new trial is trained and stored."""
    key = family, json.dumps(values, sort_keys=True)
    if key not in (trials := read_trials()):
        try:
            loss = simdist.run(build_scenario(family, values), progress=False).summary["final_val_loss"]
        except Diverged:
            loss = math.inf
        with TRIALS_FILE.open("a", encoding="utf-8", newline="") as file:
            rows = [("family", "values", "loss")] * (not trials) + [(*key, f"{loss:.6f}")]
            csv.writer(file, lineterminator="\n").writerows(rows)
    return read_trials()[key]


def _is_valid(scenario: simdist.Scenario, key: str, value: Any) -> bool:
    try:
        override(scenario, {key: value})
    except InputError:
        return False
    return True


def tune_families(train: Callable[[str, Mapping[str, Any]], float] = train_trial) -> dict[str, dict[str, Any]]:
    """Return each family's best values, and print its first and best loss."""
    chosen: dict[str, dict[str, Any]] = {}
    for family in DESIGN:
        start = describe_start(family, chosen)
        scenario = build_scenario(family, start)
        grids = {
            key: TuningGrid.from_values(key, values, partial(_is_valid, scenario, key))
            for key, values in build_default_grids(scenario).items()
        }
        search = CoordinateSearch(grids, [SEED], TRIALS)
        while search.asked:
            search.answer([RunLosses(train(family, start | trial.changes), math.inf) for trial, _ in search.asked])
        assert search.result is not None
        chosen[family] = start | search.result.chosen.changes
        open_keys = [key for key, is_bracketed in search.result.bracketed.items() if not is_bracketed]
        losses = f"{search.trials[1].loss:.3f} to {search.result.chosen.loss:.3f}"
        print(f"{family}: {losses} in {len(search.trials)} trials; not bracketed: {open_keys}", flush=True)
    return chosen


def describe_settings(chosen: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return each family's best values as the toy reads them, with those of the optimizer as one section."""
    settings = {}
    for family, values in chosen.items():
        optimizer = build_scenario(family, values).to_dict()["optimizer"]
        keys = dict.fromkeys(["name", *(key.split(".")[1] for key in values if key.startswith("optimizer."))])
        section = {key: optimizer[key] for key in keys}
        if "auxiliary" in section:
            section["auxiliary"] = {key: optimizer["auxiliary"][key] for key in ("lr", "betas")}
        others = {key: value for key, value in values.items() if not key.startswith("optimizer.")}
        settings[family] = {"optimizer": section, **others}
    return settings


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    warnings.simplefilter("ignore")
    SETTINGS_FILE.write_text(json.dumps(describe_settings(tune_families()), indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
