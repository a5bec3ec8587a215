"""Compare torchtitan's own script under ``simdist launch --shapes-only`` with its published runs; see README.md."""

from __future__ import annotations

import argparse
import csv
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import simdist
from analysis.fidelity.published_runs.pricing import GIB
from analysis.fidelity.published_runs.rows import Run, tables
from simdist._src.runs.measured_step import calibrate
from simdist._src.runs.retime.inputs import read_timing_config
from simdist._src.runs.retime.replay import load_recorded_run
from simdist._src.runs.scenario.overrides import override

HERE = Path(__file__).parent
ROWS = {
    "torchtitan, Llama 3.1 8B, eager": ("8 GPUs", "128 GPUs"),
    "torchtitan, Llama 3.1 8B, compiled": ("8 GPUs", "128 GPUs"),
    "torchtitan, 64 A100, Llama 2 and 3": ("Llama 3 70B, batch 1, all recomputed",),
}


def write_assets(folder: Path) -> None:
    """Write a tokenizer of one word, and a text with a document for every rank."""
    (folder / "text").mkdir(parents=True, exist_ok=True)
    model = {"type": "WordLevel", "vocab": {"a": 0}, "unk_token": "a"}
    tokenizer = {"version": "1.0", "pre_tokenizer": {"type": "Whitespace"}, "model": model}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer), encoding="utf-8")
    (folder / "text" / "train.jsonl").write_text((json.dumps({"text": "a " * 20000}) + "\n") * 128, encoding="utf-8")


def launch_row(run: Run, folder: Path, compiled: bool) -> Path:
    """Return the run folder of a published row, and launch it unless it exists."""
    scenario = run.scenario()
    if (out := folder / f"{run.model}-{scenario.workers}{'-compiled' if compiled else ''}").exists():
        return out
    options = {
        "model.name": "llama3",
        "model.flavor": run.model.removeprefix("llama3-").upper(),
        "model.hf_assets_path": folder,
        "job.dump_folder": folder / "outputs",
        "training.dataset": "c4_test",
        "training.dataset_path": folder / "text",
        "training.local_batch_size": run.settings["workload.batch"],
        "training.seq_len": run.settings["workload.context"],
        "activation_checkpoint.mode": run.settings["activation_checkpointing"],
        "activation_checkpoint.selective_ac_option": "op",
    }
    settings = {key: scenario.to_dict()[key] for key in ("network", "compute")}
    settings |= {"launch.module": True, "launch.workers_per_node": 8}
    args = [f"--{key}={value}" for key, value in options.items()]
    if compiled:
        args.append("--compile.enable")
    simdist.launch(
        "torchtitan.train", args, workers=scenario.workers, out=out, settings=settings, shapes_only=True, max_steps=3
    )
    return out


def retime_step(out: Path, software: str, scale: float | None = None) -> float:
    """Return the seconds of a launched step with other compute settings."""
    saved = read_timing_config(out)
    changed = override(saved, {"compute.software": software, "compute.scale": scale})
    result = load_recorded_run(out, saved).replay(changed, traced=False)
    return float(result.headline["step_seconds"])


def compare_rows(folder: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows of errors.csv. A positive error means that simdist predicts too much."""
    for table in tables():
        for number, run in enumerate(run for run in table.runs if run.run in ROWS.get(table.title, ())):
            compiled = "compiled" in table.title
            summary = simdist.load(out := launch_row(run, folder, compiled)).summary
            seconds = run.settings["workload.batch"] * run.settings["workload.context"] / run.published["tokens"]
            software = "fused" if compiled else "eager"
            if not number:
                scale = calibrate(partial(retime_step, out, software), seconds, run.run).scale
            reserved = summary["peak_memory"]["reserved_bytes"] / GIB
            yield {
                "run": f"{table.title}: {run.run}",
                "published_seconds": round(seconds, 3),
                "launched_seconds": round(summary["step_seconds"], 3),
                "error": round(summary["step_seconds"] / seconds - 1, 3),
                "software": software,
                "named_error": round(retime_step(out, software) / seconds - 1, 3),
                "scale": scale,
                "scaled_error": round(retime_step(out, software, scale) / seconds - 1, 3) if number else None,
                "published_gib": run.reserved,
                "launched_gib": round(reserved, 1),
                "memory_error": run.reserved and round(reserved / run.reserved - 1, 3),
            }


def compare_torchtitan(folder: Path) -> list[dict[str, Any]]:
    """Launch the rows that ``folder`` lacks, write errors.csv, and return its rows."""
    write_assets(folder)
    rows = list(compare_rows(folder))
    with (HERE / "errors.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, rows[0], lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="where the launches are kept")
    compare_torchtitan(parser.parse_args().folder.absolute())
    print((HERE / "errors.csv").read_text(encoding="utf-8"))


if __name__ == "__main__":
    main()
