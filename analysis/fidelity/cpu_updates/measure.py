"""The CPU time of real ranks in their passes, in their updates, and for the buckets of ``dataflow``. Linux only."""

from __future__ import annotations

import multiprocessing
import os
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.multiprocessing.spawn import start_processes

from analysis.fidelity.cpu_updates.cases import Case, build_methods
from simdist import Scenario
from simdist._src.extras.measurement.compute_clock import ComputeClock
from simdist._src.extras.measurement.methods import Window
from simdist._src.extras.measurement.trainer import Trainer
from simdist._src.runs.scenario.overrides import override


def measure_case(case: Case) -> pd.DataFrame:
    """Return each method's seconds per step on rank 0, which owns the most matrices."""
    multiprocessing.set_forkserver_preload([__name__, "torch._dynamo"])
    with TemporaryDirectory() as scratch:
        start_processes(_run_rank, (case, Path(scratch)), case.replicas * case.shards, start_method="forkserver")
        return pd.read_csv(Path(scratch, "rows.csv"))


def _run_rank(rank: int, case: Case, scratch: Path) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", (scratch / "store").as_uri(), world_size=case.replicas * case.shards, rank=rank)
    mesh = init_device_mesh("cpu", (case.replicas, case.shards), mesh_dim_names=("replicas", "shards"))
    rows = []
    for method, scenario in build_methods(case).items():
        plain = _time_steps(scenario, mesh)
        seconds = {"passes": plain["forward"] + plain["backward"], "update": plain["optimizer"]}
        if case.replicas > 1 and not scenario.schedule.differs:
            overlapped = _time_steps(override(scenario, {"overlap.policy": "dataflow", "overlap.buckets": 8}), mesh)
            seconds["buckets"] = overlapped["total"] - plain["total"]
        rows.append({**case._asdict(), "method": method, **seconds})
    if rank == 0:
        pd.DataFrame(rows).to_csv(scratch / "rows.csv", index=False)
    dist.barrier()
    dist.destroy_process_group()


def _time_steps(scenario: Scenario, mesh: DeviceMesh) -> dict[str, float]:
    """Return the median step's CPU seconds in ``total``, and by phase if its update follows the passes."""
    window = Window(5, 5, 2) if scenario.schedule.differs else Window(2, 1, 5)
    trainer = Trainer(scenario, mesh)
    clock = ComputeClock("cpu", is_alone=False)
    overlaps = scenario.overlap.overlaps_updates
    steps = []
    for step in range(1, window.steps + 1):
        micros = trainer.load_batches(step)
        start = _read_own_seconds()
        with nullcontext(dict[str, float]()) if overlaps else clock.time_step() as seconds:
            trainer.step(micros, (lambda phase: None) if overlaps else clock.end_phase)
        steps.append(seconds | {"total": _read_own_seconds() - start})
    return {key: window.summarize([seconds[key] for seconds in steps]) for key in steps[0]}


def _read_own_seconds() -> float:
    """Return the CPU seconds of the main thread and of the buckets' threads, but not of gloo's."""
    others = 0.0
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # the thread of a bucket is just ending
            if "gloo" in (task / "comm").read_text("ascii"):
                others += time.clock_gettime(~int(task.name) << 3 | 6)  # Linux's ID of that thread's CPU clock
    return time.process_time() - others
