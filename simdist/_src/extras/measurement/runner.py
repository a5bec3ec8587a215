"""The course of ``simdist measure``: simulate each method, run it for real, and predict it from separate timings.

The prediction uses these timings, and never the measured steps that it is compared with:

- The link: a bandwidth and a latency, within and between hosts, fitted to collectives of several sizes. All links
  between hosts are taken to be equal.
- The compute profile: a separate job times the passes and the update without their collectives. On CPUs it counts CPU
  time, and ranks that share cores are assumed to compute at once.
- The host's time, on CPUs: the CPU time of the job's collectives beyond that of the link's. It holds only for the
  measured mesh, and other commands count it as part of the forward pass.
- The skew, with local steps on gloo: how far the ranks drift apart in the profile's job.

The measured step is the median of ``--periods`` periods after the method's start-up. The measured bytes are Linux's
count of what the process writes, less one gloo header per write. NCCL's bytes are not counted.
"""

from __future__ import annotations

import math
import os
import socket
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from torch.multiprocessing.spawn import start_processes

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.machine.cpu_load import count_other_runnable_threads
from simdist._src.base.machine.limits import check_memory, count_cores
from simdist._src.base.machine.parent_death import die_with_parent
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.machine.terminal import print_notice
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.timing.lockstep_clock import LockstepClock
from simdist._src.clock.timing.overlap.bucket_choice import BUCKETS_KEY, chooses_buckets
from simdist._src.engines.lockstep import StepOutcome
from simdist._src.extras.calibration.result import build_topology
from simdist._src.extras.measurement.host_time import CpuUse, WarmCost, estimate_host_seconds
from simdist._src.extras.measurement.methods import (
    Window,
    find_window,
    list_model_obstacles,
    list_setting_obstacles,
    match_job_schedule,
    prepare_scenario,
)
from simdist._src.extras.measurement.ranks import MethodLoader, Placement, profile_alone, run_rank
from simdist._src.extras.measurement.result_file import choose_result_path, edit_result, write_result
from simdist._src.extras.measurement.server_setup import start_server
from simdist._src.extras.real_jobs.automatic_buckets import sends_buckets
from simdist._src.runs.builders import build_engine, build_job, load_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.network_file import read_network_file
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.scenario import check_optimizer_fits
from simdist._src.runs.scenario.stored_models import get_commits
from simdist._src.runs.start_state import pin_commits
from simdist._src.runs.storage.environment import describe_machine
from simdist._src.runs.timing_builders import build_step_simulator
from simdist._src.runs.user_code import watch_user_code

#: A lower bound on the memory of a process that trains with torch.
_RANK_BYTES = 150e6


def find_torchrun_placement() -> Placement | None:
    """Return this process's place under torchrun or srun, or None if it must start the ranks itself."""
    if not {"RANK", "WORLD_SIZE", "MASTER_ADDR"} <= os.environ.keys():
        return None
    per_host = os.environ.get("LOCAL_WORLD_SIZE")
    return Placement(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), int(per_host) if per_host else None)


def measure(load: MethodLoader, out: Path | None, periods: int, *, profile_only: bool = False) -> dict[str, Any] | None:
    """Measure the methods, and return the result file's contents and path (``file``); None on torchrun's other ranks.

    Raises:
        InputError: if no method can run, or ``out`` exists.
        RunError: if a job fails. The file then has the error and the earlier measurements.
    """
    methods = load()
    place = find_torchrun_placement()
    if len(devices := {scenario.engine.device for scenario in methods.values()}) > 1:
        raise InputError(f"engine.device: got {sorted(devices)}; expected the same device for all methods")
    if place and profile_only:
        raise InputError("--profile-only: got it under torchrun; expected `simdist measure`, as it needs one process")
    if place and place.rank:
        run_rank(place, methods, {}, Path())
        return None
    out = choose_result_path(out)
    with watch_user_code():
        methods = {label: pin_commits(scenario) for label, scenario in methods.items()}
    windows, flops, skipped = _select_methods(methods, periods, place.ranks if place else None, profile_only)
    entries = {
        label: {"window": window._asdict(), "scenario": methods[label].to_dict(), "forward_flops": flops[label]}
        for label, window in windows.items()
    }
    for label, entry in entries.items():
        entry |= {"commits": commits} if (commits := get_commits(methods[label])) else {}
    scenarios = {label: prepare_scenario(methods[label], window.steps) for label, window in windows.items()}
    simulated = {} if profile_only else {label: _simulate(scenarios[label], windows[label]) for label in windows}
    write_result(out, {"machine": describe_machine(), "skipped": skipped, "methods": entries})
    try:
        if profile_only:
            for label, window in windows.items():
                with edit_result(out) as result:
                    result["methods"][label] |= profile_alone(scenarios[label], window)
        elif place:
            run_rank(place, methods, windows, out)
        else:
            _start_ranks(next(iter(scenarios.values())).workers, load, windows, out)
    except Exception as error:  # every failure belongs in the file
        with edit_result(out) as result:
            result["error"] = traceback.format_exc()
        label = next((label for label, entry in result["methods"].items() if "profile" not in entry), "the end")
        cause = str(error).strip().rpartition("\n")[2] or type(error).__name__
        raise RunError(f"the job failed at {label}: {cause}\n{out} has the traceback and earlier results") from error
    finally:
        settings = read_network_file(out, keeps_backend=True)
        with edit_result(out) as result:
            measured = {label: entry for label, entry in result["methods"].items() if "measured" in entry}
            for label, entry in measured.items():
                if "cpu" in entry and "links" in result:
                    predicted = _predict(entry, override(scenarios[label], settings), simulated[label])
                    entry["profile"]["host"] = _estimate_host(entry, result["links"], predicted)
        # The prediction reads the profile from the file, as other commands do.
        with edit_result(out) as result:
            for label, entry in result["methods"].items():
                if label in measured:
                    _compare(entry, override(scenarios[label], settings), simulated[label])
                    if chooses_buckets(methods[label].overlap) and sends_buckets(methods[label]):
                        entry["overrides"][BUCKETS_KEY] = dict(scenarios[label].overlap)["buckets"]
                if "network" in result:
                    result["network"] |= _list_resets(methods[label], settings)
    return {"file": str(out), **result}


def _select_methods(
    methods: Mapping[str, Scenario], periods: int, ranks: int | None, profile_only: bool
) -> tuple[dict[str, Window], dict[str, float], dict[str, str]]:
    """Return the steps and a step's forward FLOPs of each method that can run, and why the others cannot."""
    windows = {}
    flops = {}
    skipped = {}
    for label, original in methods.items():
        obstacles = list_setting_obstacles(original)
        if not (obstacles or profile_only or ranks):
            ranks = original.workers
            check_memory(ranks * _RANK_BYTES, f"{ranks} ranks", "a smaller mesh, torchrun or --profile-only")
        if ranks and original.workers != ranks:
            obstacles.append(f"{original.workers} workers on {ranks} ranks (set mesh.replicas and mesh.shards)")
        if not obstacles:
            scenario = prepare_scenario(original)
            task = load_task(scenario)
            check_optimizer_fits(scenario, task.units)
            obstacles = [*list_model_obstacles(scenario, task)][:1]
        if obstacles:
            skipped[label] = f"a real job cannot run {'; '.join(obstacles)}"
        else:
            windows[label] = find_window(scenario, build_job(scenario, task), periods)
            flops[label] = scenario.accumulate * math.fsum(unit.forward_flops for unit in task.units)
    if not windows:
        raise InputError("\n".join(f"{label}: {reason}" for label, reason in skipped.items()))
    for label, reason in skipped.items():
        print_notice(f"Skipping {label}: {reason}")
    print_notice("Training " + ", ".join(f"{label} for {window.steps} steps" for label, window in windows.items()))
    return windows, flops, skipped


def _simulate(scenario: Scenario, window: Window) -> list[StepOutcome]:
    scenario = override(scenario, match_job_schedule(scenario))
    with build_engine(scenario, build_job(scenario, load_task(scenario))) as engine:
        return [*engine.steps(1, window.steps)]


def _start_ranks(count: int, load: MethodLoader, windows: Mapping[str, Window], out: Path) -> None:
    if (others := count_other_runnable_threads()) and others + count > count_cores():
        print_notice("warning: other processes are using the cores, so the measured steps will be too long")
    start_server([__name__, "torch._dynamo"])
    with locked_tempdir() as scratch:
        place = Placement(0, count, count, (scratch / "store").as_uri())
        ranks = start_processes(_run_local_rank, (place, load, windows, out), count, False, start_method="forkserver")
        try:
            while not ranks.join():
                pass
        finally:
            for process in ranks.processes:
                process.kill()
                process.join()


def _run_local_rank(rank: int, place: Placement, load: MethodLoader, windows: Mapping[str, Window], out: Path) -> None:
    die_with_parent()
    os.environ["GLOO_SOCKET_IFNAME"] = socket.if_indextoname(1)  # loopback
    os.dup2(2, 1)  # what a model prints must not end up in --json
    run_rank(place._replace(rank=rank), load(), windows, out)


def _predict(entry: Mapping[str, Any], scenario: Scenario, steps: Sequence[StepOutcome]) -> dict[str, Any]:
    """Return the predicted steps of a method's entry, with their summary."""
    simulator = build_step_simulator(override(scenario, match_job_schedule(scenario, entry.get("skew_seconds"))))
    clock = LockstepClock(simulator)
    ledger = Ledger(scenario.mesh.shape, simulator.plans)
    predicted = {
        "seconds": np.diff([0, *(clock.advance(step.ops).simulated_seconds for step in steps)]).tolist(),
        "losses": [step.report["train_loss"] or 0.0 for step in steps],
        "sent_bytes": [ledger.step_bytes(step.ops) / scenario.workers for step in steps],
    }
    return _summarize(predicted, Window(**entry["window"]))


def _summarize(side: Mapping[str, Any], window: Window) -> dict[str, Any]:
    step_bytes = side["sent_bytes"] and window.summarize(side["sent_bytes"])
    return {**side, "step_seconds": window.summarize(side["seconds"]), "step_bytes": step_bytes}


def _estimate_host(entry: Mapping[str, Any], links: Mapping[str, Any], predicted: Mapping[str, Any]) -> float:
    use = CpuUse(**entry["cpu"])
    warm = WarmCost(**links["cpu"])
    return estimate_host_seconds(use, warm, predicted["step_bytes"], entry["ranks_per_core"], predicted["step_seconds"])


def _compare(entry: dict[str, Any], scenario: Scenario, steps: Sequence[StepOutcome]) -> None:
    """Add the predicted steps to a method's entry, and summarize the measured ones."""
    entry["overrides"] = match_job_schedule(scenario, entry.get("skew_seconds"))
    entry["predicted"] = _predict(entry, scenario, steps)
    entry["measured"] = _summarize(entry["measured"], Window(**entry["window"]))
    entry["step_error"] = entry["predicted"]["step_seconds"] / entry["measured"]["step_seconds"] - 1
    expected = np.array(entry["predicted"]["losses"])
    entry["loss_error"] = float(np.abs(expected - entry["measured"]["losses"]).max() / (np.abs(expected).max() or 1))


def _list_resets(scenario: Scenario, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return defaults for the scenario's network keys that would distort the fitted link, such as ``mtu``."""
    network = {key: value for key, value in settings.items() if key.startswith("network.")}
    merged = override(scenario, network).network.model_dump(mode="json")
    fitted = build_topology(network).model_dump(mode="json")
    return {key: fitted.get(key) for key, value in merged.items() if value != fitted.get(key)}
