"""Read tables of measured training runs, and convert their rows to plans. README.md gives the columns."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pandas as pd

from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.scenario import Scenario

GIB = 2**30
SERVER_GPUS = 8
#: ``compute.software`` by framework, in place of the column ``software``. Without either, it derives from Megatron-LM.
_SOFTWARE = dict.fromkeys(("nanotron", "composer-fsdp1", "nemo-automodel", "llmq"), "fused")
#: ``compute.attention_kernel`` of the frameworks that do not call the usual kernel of their software.
_ATTENTION_KERNELS = {"composer-fsdp1": "flash1", "llmq": "tuned", "plain-loop": "tuned"}
#: Runs whose time is only an upper bound.
_BOUNDS = ("covenant-inner",)
_MODEL_KEYS = ("width", "depth", "heads", "kv_heads", "head_dim", "hidden", "vocabulary", "experts", "active_experts")


def read_runs(folder: Path) -> pd.DataFrame:
    """Return the rows of all tables, with the further columns ``source``, ``software`` and ``held_out``.

    A table is one source, unless its column ``origin`` names several. The model sizes of a one-source table are
    sorted by width, and every second one is held out. So is such a table with only one size.
    """
    tables = []
    for file in sorted(folder.glob("*.csv")):
        table = pd.read_csv(file)
        if "special" in table:  # these runs need options that the columns lack
            continue
        widths = sorted(set(table.width))
        if "origin" in table:
            tables.append(table.assign(source=table.origin, held_out=table.id.isin(_BOUNDS)))
        else:
            held_out = table.width.isin(widths[1::2] or widths)
            tables.append(table.assign(source=file.stem, held_out=held_out, software="megatron", settings="{}"))
    runs = pd.concat(tables, ignore_index=True)
    runs = runs[runs.accumulate >= runs.cp]  # see _describe_layout
    return runs.assign(software=runs.framework.map(_SOFTWARE).fillna(runs.software))


def describe_software(run: Any) -> dict[str, Any]:
    """Return the settings that name a run's software and attention kernel."""
    return {"compute.software": run.software, "compute.attention_kernel": _ATTENTION_KERNELS.get(run.framework)}


def build_scenario(run: Any, changes: dict[str, Any]) -> Scenario:
    """Return the plan that is nearest to a run, with further settings."""
    settings = {**_describe_model(run), **_describe_layout(run), **_describe_hardware(run)}
    settings |= json.loads(run.settings) | changes
    if "overlap" not in settings:
        settings.setdefault("overlap.policy", "fsdp")  # none of these frameworks has the schedule of `dataflow`
    (scenario,) = build_plan_scenarios("llama3-8b", settings, {}).values()
    return scenario


def _describe_model(run: Any) -> dict[str, Any]:
    model: dict[str, Any] = {key: int(getattr(run, key)) for key in _MODEL_KEYS if pd.notna(getattr(run, key))}
    model.update(mlp=run.mlp, positions=run.positions, tied=bool(run.tied), context=run.context, batch=run.microbatch)
    if run.mlp == "gelu":
        model.update(norm="layer", biases=run.positions == "learned")
    return {f"workload.{key}": value for key, value in model.items()}


def _describe_layout(run: Any) -> dict[str, Any]:
    # Context parallelism is planned as more workers with whole sequences.
    workers = run.dp * run.cp
    axis = "shards" if run.zero else "replicas"
    settings = {"mesh.replicas": 1, "mesh.shards": 1, f"mesh.{axis}": workers}
    settings |= {"mesh.tensor": run.tp, "mesh.stages": run.pp, "accumulate": run.accumulate // run.cp}
    settings["activation_checkpointing"] = run.checkpointing
    if run.zero == 3:
        settings["accumulate_sync"] = "every" if run.accumulate > 1 else "last"
    elif run.zero and workers > 1:
        settings["mesh.sharding"] = "optimizer" if run.zero == 1 else "gradients"
    settings["mesh.experts"] = run.ep
    if run.grad_dtype == "bf16":
        settings["wire.grads"] = "bf16"
    if run.precision == "fp8":
        settings["precision.matmul"] = "fp8"
    return settings


def _describe_hardware(run: Any) -> dict[str, Any]:
    return {
        "compute.device": run.device,
        "compute.memory": f"{run.device_gb}GB",
        "network.bandwidth": f"{run.nic_gbit}Gbit/s",
    }
