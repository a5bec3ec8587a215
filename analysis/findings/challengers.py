"""Untuned variants outside the studies' designs, which limit what the findings may claim.

python -m analysis.findings.challengers [batches | fsdp | intervals | ladder ...]
"""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import simdist
from analysis.findings.batches import design as batches
from analysis.findings.fsdp import design as fsdp
from analysis.findings.intervals import design as intervals
from analysis.findings.ladder import design as ladder
from analysis.findings.ladder.train import read_rows
from simdist import Scenario
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.planner.real_size import compare_plans
from simdist._src.extras.studies.real_size import carry_settings
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout

_TWO_BITS = {"name": "error_feedback", "codec": "minmax(bits=2)"}


def _train(base: Scenario, changes: Mapping[str, Any]) -> Mapping[str, Any]:
    with TemporaryDirectory() as scratch:
        return simdist.run(override(base, changes), Path(scratch, "run"), progress=False).summary


def challenge_batches() -> None:
    """Print Muon's mean loss at the larger batches with 16-bit gradients, at the settings tuned for one bit."""
    label = "1-bit Muon"
    for rung in expand_rungs(batches.study())[1:]:
        losses = []
        for row in read_rows(Path(batches.__file__).with_name("losses.csv"), rung=rung.name, method=label):
            tuned = override(rung.study.base, rung.study.methods[label] | json.loads(row["settings"]))
            losses.append(_train(tuned, {"compression.replicas": None, "seed": int(row["seed"])})["final_val_loss"])
        print(f"{rung.name}: 16-bit Muon ends at {statistics.fmean(losses):.3f}")


def challenge_fsdp() -> None:
    """Print the bytes of Orth-Dion with an all-to-all QR, relative to those of all-to-all Muon."""
    for shards in (4, 64):
        step = fsdp.describe_layout(shards, 16) | {"steps": 1, "lr_schedule.warmup": 0}
        challenger = fsdp.METHODS[fsdp.ORTH_DION] | {"optimizer.orthonormalization": "all_to_all"}
        sent = _train(fsdp.build_study().base, challenger | step)["sent_bytes_total"]
        muon = _train(fsdp.build_study().base, fsdp.METHODS[fsdp.OWNER_MUON] | step)["sent_bytes_total"]
        print(f"{shards} shards: Orth-Dion with an all-to-all QR sends {sent / muon:.3f} times Muon's bytes")


def challenge_intervals() -> None:
    """Print the time and loss of MuLoCo at 2 Mbit/s, and those of Streaming DiLoCo with the same tuned settings."""
    arm = intervals.build_arms()["MuLoCo, every 36"]
    outer = {"lr": 0.571, "momentum": 0.6}
    tuned = {"optimizer.lr": 0.01, "optimizer.auxiliary.lr": 0.005}
    tuned |= {f"schedule.outer.{key}": value for key, value in outer.items()}
    job = {"steps": 720, "evaluation.every": 0, "engine": {"name": "stacked", "threads": 1}}
    link = {"network.latency": "500us", "network.bandwidth": "2Mbit/s"}
    base = override(intervals.build_base(arm), {**arm.settings, **tuned, **job, **link})
    streaming = {
        "schedule": {"name": "streaming_diloco", "every": 36, "delay": 5, "outer": outer},
        "compression.replicas": {**_TWO_BITS, "decay": 0.9},
    }
    for label, changes in (("MuLoCo", {}), ("Streaming DiLoCo with Muon", streaming)):
        summary = _train(base, changes)
        print(f"{label}: {summary['simulated_seconds']:.2f} s, loss {summary['final_val_loss']:.3f}")


def challenge_ladder() -> None:
    """Print what is fastest at 8B if Streaming DiLoCo with Muon needed the tokens of MuLoCo."""
    study = ladder.study()
    methods = {label: study.methods[label] for label in ("16-bit AdamW", "2-bit MuLoCo")}
    streaming = {"name": "streaming_diloco", "every": ladder.INTERVAL, "delay": 5}
    methods["Streaming"] = methods["2-bit MuLoCo"] | {"schedule": streaming, "compression.replicas": _TWO_BITS}
    layout = SiteLayout(sites=2, gpus_per_site=64, link="1Gbit/s,30ms")
    [cluster] = layout.split_batches(build_plan_points("llama3-8b", {}, {}, layout), {}).values()
    plans = {
        label: carry_settings(override(study.base, changes).to_dict(), cluster, batch_factor=1)
        for label, changes in methods.items()
    }
    multipliers = dict.fromkeys(methods, TokenMultiplier(0.75))
    multipliers["16-bit AdamW"] = TokenMultiplier(1.0, is_baseline=True)
    print(compare_plans(cluster, plans, multipliers).conclusion)


CHALLENGES = {
    "batches": challenge_batches,
    "fsdp": challenge_fsdp,
    "intervals": challenge_intervals,
    "ladder": challenge_ladder,
}

if __name__ == "__main__":
    for name in sys.argv[1:] or CHALLENGES:
        CHALLENGES[name]()
