"""Launch public training programs from their checkouts, and compare their steps with published ones; see README.md."""

from __future__ import annotations

import argparse
import csv
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from analysis.fidelity.launched_repositories import inputs
from analysis.fidelity.launched_torchtitan.__main__ import compare_torchtitan
from analysis.fidelity.published.__main__ import format_table

HERE = Path(__file__).parent
MIB = 2**20


class Row(NamedTuple):
    """A published run.

    Attributes:
        folder: the program's working directory within the checkouts.
        arguments: those of ``simdist launch`` after ``--shapes-only``.
        allocated: the published peak of the memory in use, in bytes.
    """

    name: str
    folder: str
    prepare: Callable[[Path], None] | None
    arguments: str
    seconds: float
    allocated: float | None = None
    environment: Mapping[str, str] = {}


def _describe_record(record: str, seconds: float, mebibytes: float | None = None) -> Row:
    name = f"modded-nanogpt {record.partition('/')[2]}"
    arguments = "--max-steps 4 --site 8xh100 record.py"
    folder = f"modded-nanogpt/records/{record}"
    return Row(name, folder, inputs.prepare_speedrun, arguments, seconds, mebibytes and mebibytes * MIB)


_H100 = "--max-steps 3 --site 8xh100"
ROWS = (
    _describe_record("track_1_short/2024-10-18_PyTorch25", 0.14182),
    _describe_record("track_1_short/2024-10-20_ScaleUp1B", 1.70357),
    _describe_record("track_1_short/2025-01-04_SoftCap", 0.14808, 31563),
    _describe_record("track_2_medium/2025-04-22_Record8", 0.24646, 50380),
    _describe_record("track_1_short/2025-07-13_UpgradeTorch190", 0.09819, 33278),
    _describe_record("track_1_short/2025-09-03_FA3", 0.09798, 34217),
    _describe_record("track_1_short/2025-09-29_PolarExpress", 0.08899, 30760),
    Row(
        "nanochat",
        "nanochat",
        inputs.prepare_nanochat,
        f"{_H100} -m scripts.base_train -- --depth=24 --target-param-data-ratio=8 --device-batch-size=16 --fp8 "
        "--eval-every=-1",
        1.65 * 3600 / 5568,
        environment={"NANOCHAT_BASE_DIR": "base"},
    ),
    Row(
        "nanoGPT",
        "nanoGPT",
        inputs.prepare_nanogpt,
        "--max-steps 3 --site 8xa100 train.py config/train_gpt2.py --eval_iters=1 --wandb_log=False",
        4 * 86400 / 600_000,
    ),
    Row(
        "picotron",
        "picotron",
        inputs.prepare_picotron,
        f"{_H100} train.py --config config.json",
        2.02,
        environment={"HF_TOKEN": "none"},
    ),
    Row(
        "DeepSpeedExamples",
        "DeepSpeedExamples/training/bf16_master_weight",
        None,
        "--max-steps 3 --site 4xh100 train.py --deepspeed_config configs/baseline.json --num_layers 32 "
        "--hidden_dim 4096 --num_heads 32 --batch_size 1 --activation_checkpointing",
        0.6016,
        31.38e9,
    ),
    Row(
        "DiT",
        "DiT",
        inputs.prepare_dit,
        "--max-steps 3 --site 8xa100 train.py --data-path images --num-workers 0",
        1.235,
    ),
)


def launch_row(row: Row, checkouts: Path, work: Path) -> dict[str, Any]:
    """Return the summary of a row's launch in a copy of its checkout. An earlier one in ``work`` is used again."""
    folder = work / row.name.replace(" ", "-")
    summary = folder / "launch" / "summary.json"
    if not (summary.exists() and json.loads(summary.read_text(encoding="utf-8"))["status"] == "done"):
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(checkouts / row.folder, folder, ignore=shutil.ignore_patterns(".git", "packages"))
        if row.prepare is not None:
            row.prepare(folder)
        # A program's own versions of packages, such as picotron's transformers, take precedence.
        path = os.pathsep.join([str(checkouts / row.folder / "packages"), os.environ.get("PYTHONPATH", "")])
        environment = {**os.environ, "PYTHONPATH": path, "WANDB_MODE": "disabled", "HF_HUB_OFFLINE": "1"}
        command = [sys.executable, "-m", "simdist", "launch", "--out=launch", "--shapes-only", *row.arguments.split()]
        with (folder / "output.log").open("wb") as log:
            subprocess.run(
                command, cwd=folder, env={**environment, **row.environment}, stdout=log, stderr=log, check=True
            )
    result: dict[str, Any] = json.loads(summary.read_text(encoding="utf-8"))
    return result


def compare_row(row: Row, summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a row of errors.csv. A positive error means that simdist predicts too much."""
    return {
        "run": row.name,
        "launched_seconds": round(summary["step_seconds"], 3),
        "published_seconds": round(row.seconds, 3),
        "error": round(summary["step_seconds"] / row.seconds - 1, 3),
        "memory_error": row.allocated and round(summary["peak_memory"]["in_use_bytes"] / row.allocated - 1, 3),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.launched_repositories", description=__doc__)
    parser.add_argument("checkouts", type=Path, help="a folder with a clone of each repository, under its name")
    parser.add_argument("work", type=Path, help="where the launches are kept")
    parser.add_argument("--only", default="", help="launch the rows whose name has this part, and write no table")
    options = parser.parse_args()
    work = options.work.absolute()
    chosen = [row for row in ROWS if options.only in row.name]
    rows = [compare_row(row, launch_row(row, options.checkouts.absolute(), work)) for row in chosen]
    if not options.only:
        for titan in compare_torchtitan(work / "torchtitan"):
            if "128 GPUs" not in titan["run"]:  # those test the network, and have their own table
                rows.append({key: titan[key] for key in rows[0]})
        with (HERE / "errors.csv").open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, rows[0], lineterminator="\n")
            writer.writeheader()
            writer.writerows(rows)
    print(format_table(iter([list(rows[0]), *(list(map(str, row.values())) for row in rows)])))
    print(f"Median absolute error: {median(abs(row['error']) for row in rows):.1%}")


if __name__ == "__main__":
    main()
