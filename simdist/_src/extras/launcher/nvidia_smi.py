"""The ``nvidia-smi`` that a launched script finds. It describes idle GPUs, and imports only the standard library."""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path

_GPUS = "SIMDIST_GPUS"
_ALIASES = {"gpu_name": "name", "gpu_uuid": "uuid"}
_UNITS = {"memory": "MiB", "utilization": "%", "power": "W", "clocks": "MHz"}
#: Sensors read 0 instead of "[N/A]", because scripts convert them to numbers.
_SENSORS = (*_UNITS, "temperature")


def provide_nvidia_smi(name: str, count: int, memory_bytes: int, capability: str) -> None:
    """Put the program on the PATH of this process, for a node with ``count`` GPUs."""
    memory = dict.fromkeys(("memory.total", "memory.free"), memory_bytes // 2**20)
    os.environ[_GPUS] = json.dumps({"name": name, "count": count, "compute_cap": capability, **memory})
    os.environ["SIMDIST_PYTHON"] = sys.executable
    os.environ["PATH"] = os.pathsep.join([str(Path(__file__).with_name("bin")), *os.get_exec_path()])


def answer_command(words: list[str]) -> list[str]:
    """Return the output for ``--list-gpus`` or ``--query-gpu``, and an overview for any other arguments."""
    parser = argparse.ArgumentParser("nvidia-smi", allow_abbrev=False)
    parser.add_argument("-L", "--list-gpus", action="store_true")
    parser.add_argument("-i", "--id")
    for option in ("--query-gpu", "--query-compute-apps", "--format"):
        parser.add_argument(option, default="")
    options = parser.parse_known_args(words)[0]
    shared = json.loads(os.environ[_GPUS])
    gpus = [{**shared, "index": str(index), "uuid": f"GPU-simdist-{index}"} for index in range(shared["count"])]
    if options.id:
        gpus = [gpu for gpu in gpus if {gpu["index"], gpu["uuid"]} & {*options.id.split(",")}]
        if not gpus:
            parser.error(f"--id: got {options.id}; expected an index below {shared['count']}")
    if options.list_gpus:
        return [f"GPU {gpu['index']}: {gpu['name']} (UUID: {gpu['uuid']})" for gpu in gpus]
    if query := options.query_gpu or options.query_compute_apps:
        return _format_csv(gpus if options.query_gpu else [], query, options.format)
    rows = [f"{gpu['index']}  {gpu['name']}  0MiB / {gpu['memory.total']}MiB" for gpu in gpus]
    return ["NVIDIA-SMI (GPUs simulated by simdist)", *rows]


def _format_csv(gpus: list[dict[str, object]], query: str, format: str) -> list[str]:
    columns = []
    for word in map(str.strip, query.split(",")):
        field = _ALIASES.get(word, word)
        group = field.partition(".")[0]
        unit = _UNITS.get(group)
        suffix = f" {unit}" if unit and "nounits" not in format else ""
        values = [f"{gpu.get(field, 0 if group in _SENSORS else '[N/A]')}{suffix}" for gpu in gpus]
        columns.append([f"{field} [{unit}]" if unit else field, *values])
    rows = [", ".join(row) for row in zip(*columns, strict=True)]
    return rows[1:] if "noheader" in format else rows


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in answer_command(sys.argv[1:]))
