"""Read a logged run back from each tracking tool, using that tool's own library."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist._src.runs.tracking.tracker import PROJECT


@dataclass(frozen=True)
class Seen:
    """A run as a tool stored it: its name, metrics by step, ``optimizer.lr`` and the parameter hash."""

    name: str
    steps: dict[int, dict[str, float]]
    lr: float
    sha256: str


def _tensorboard(folder: Path) -> Seen:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.plugins.hparams.plugin_data_pb2 import HParamsPluginData

    events = EventAccumulator(str(folder), size_guidance={"scalars": 0}).Reload()
    steps: dict[int, dict[str, float]] = defaultdict(dict)
    for name in events.Tags()["scalars"]:
        for point in events.Scalars(name):
            steps[point.step][name] = point.value
            steps[point.step]["relative"] = point.wall_time
    told = events.SummaryMetadata("_hparams_/session_start_info").plugin_data.content
    [text] = [events.Tensors(name)[0].tensor_proto.string_val[0].decode() for name in ["summary"]]
    settings = HParamsPluginData.FromString(told).session_start_info.hparams
    return Seen(folder.name, dict(steps), settings["optimizer.lr"].number_value, _sha256(text))


def _wandb(folder: Path) -> Seen:
    from wandb.proto.wandb_internal_pb2 import Record

    file = max(Path("wandb").glob("offline-run-*/run-*.wandb"), key=lambda path: path.stat().st_mtime)
    records = [Record.FromString(data) for data in _records(file.read_bytes())]
    [run] = [record.run for record in records if record.HasField("run")]
    steps = {
        record.history.step.num: {
            "".join(item.nested_key) or item.key: json.loads(item.value_json)
            for item in record.history.item
            if not (item.key or item.nested_key[0]).startswith("_")
        }
        for record in records
        if record.HasField("history")
    }
    settings = {item.key: json.loads(item.value_json) for item in run.config.update}
    final = [item.value_json for one in records for item in one.summary.update if item.key == "params_sha256"]
    return Seen(run.display_name, steps, settings["optimizer"]["lr"], json.loads(final[-1]))


def _records(data: bytes) -> Iterator[bytes]:
    """Parse a LevelDB log: 32 KiB blocks of record fragments, each with a 7-byte header."""
    at, whole = 7, b""
    while at < len(data):
        if (left := -at % 2**15) < 7:
            at += left
        size, part = int.from_bytes(data[at + 4 : at + 6], "little"), data[at + 6]
        whole += data[at + 7 : at + 7 + size]
        at += 7 + size
        if part in (1, 4):  # all of a record, or its last part
            yield whole
            whole = b""


def _mlflow(folder: Path) -> Seen:
    from mlflow import MlflowClient

    client = MlflowClient()
    experiment = client.get_experiment_by_name(PROJECT)
    assert experiment is not None
    run = client.search_runs([experiment.experiment_id])[0]  # the latest
    steps: dict[int, dict[str, float]] = defaultdict(dict)
    for name in run.data.metrics:
        for point in client.get_metric_history(run.info.run_id, name):
            steps[point.step][name] = point.value
            steps[point.step]["relative"] = point.timestamp / 1000
    return Seen(run.info.run_name, dict(steps), float(run.data.params["optimizer.lr"]), run.data.tags["params_sha256"])


def _trackio(folder: Path) -> Seen:
    import trackio
    from trackio.sqlite_storage import SQLiteStorage

    run = trackio.Api().runs(PROJECT)[-1]
    rows: list[dict[str, Any]] = SQLiteStorage.get_logs(PROJECT, run.name, run_id=run.id)
    final = rows.pop()
    steps = {row.pop("step"): {name: value for name, value in row.items() if name != "timestamp"} for row in rows}
    return Seen(run.name, steps, run.config["optimizer"]["lr"], final["summary/params_sha256"])


def _sha256(text: str) -> str:
    found = re.search(r"params_sha256 \| (\w+)", text)
    assert found
    return found[1]


READERS: dict[str, Callable[[Path], Seen]] = {
    "tensorboard": _tensorboard,
    "wandb": _wandb,
    "mlflow": _mlflow,
    "trackio": _trackio,
}
