"""The study of Orth-Dion's conventions, as ``analysis/findings/design.md`` registers it."""

from __future__ import annotations

from typing import Any

from simdist import Scenario, StudySettings, TuningSettings

MUON = "Muon"
#: The published ranks are the width divided by these.
DIVISORS = (2, 4, 8)
#: Evaluations per run, at equal distances.
EVALUATIONS = 20
#: Label -> (settings of ``orth_dion``, the learning rate at which the search starts).
CONVENTIONS: dict[str, tuple[dict[str, Any], float]] = {
    "paper 1, unscaled": ({}, 0.08),
    "paper 1": ({"scale": "spectral"}, 0.08),
    "paper 0.9": ({"scale": "spectral", "beta": 0.9}, 0.08),
    "code 0.5": ({"form": "momentum"}, 0.08),
    "code 0.05": ({"form": "momentum", "beta": 0.05}, 0.0356),
}


def build_grids(lr: float) -> dict[str, list[Any]]:
    """Return grids around a learning rate. The middle weight decay shrinks a matrix by 0.1% per step."""
    return {
        "optimizer.lr": [float(f"{lr * factor:.3g}") for factor in (1 / 1.5, 1, 1.5)],
        "optimizer.auxiliary.lr": [0.04, 0.08, 0.16],
        "optimizer.weight_decay": [float(f"{0.001 / lr * factor:.3g}") for factor in (1 / 4, 1, 4)],
    }


def scenario(width: int = 48, steps: int = 420) -> Scenario:
    """Return the job on one worker, with the warm-up and the cosine decay of the authors' configurations."""
    model = {"name": "byte_gpt", "width": width, "hidden": 3 * width, "depth": 2, "heads": 2}
    return Scenario.from_dict(
        {
            "name": "published-curves",
            "steps": steps,
            "workload": {**model, "corpus": "torch", "context": 64, "batch": 16, "validation_batches": 16},
            "optimizer": {"name": "muon", "lr": 0.0533, "scale": "spectral"},
            "lr_schedule": {"warmup": steps // 10, "shape": "cosine", "final": 0.0},
            "evaluation": {"every": steps // EVALUATIONS},
            "engine": {"name": "inline", "threads": 1},
        }
    )


def study() -> StudySettings:
    """Return the tuning of Muon, and of each convention at rank d/4."""
    methods: dict[str, dict[str, Any]] = {MUON: {}}
    grids = {MUON: {"optimizer.mu": [0.5, 0.75, 0.875], **build_grids(0.0533)}}
    for label, (settings, lr) in CONVENTIONS.items():
        methods[label] = {"optimizer": {"name": "orth_dion", "lr": lr, "rank_fraction": 1 / 4, **settings}}
        grids[label] = build_grids(lr)
    tuning = TuningSettings(methods=grids, seeds=(100,), trials=12)
    return StudySettings(base=scenario(), methods=methods, tuning=tuning, seeds=(0, 1, 2, 3), rungs=({},))


def list_variants(label: str) -> dict[str, dict[str, Any]]:
    """Return the overrides of each series that a tuned method trains, by the name of the series."""
    if label == MUON:
        return {MUON: {}}
    variants: dict[str, dict[str, Any]] = {}
    for divisor in DIVISORS:
        rank = {"optimizer.rank_fraction": 1 / divisor}
        unit_columns = {"optimizer.right_factor": "colnorm", "diagnostics.every": 10}
        variants[name_series(label, divisor)] = rank
        variants[name_series(label, divisor, unit_columns=True)] = rank | unit_columns
    return variants


def name_series(label: str, divisor: int, unit_columns: bool = False) -> str:
    """Return the name of a convention's series at one rank."""
    return f"{label}, d/{divisor}, {'unit columns' if unit_columns else 'QR'}"
