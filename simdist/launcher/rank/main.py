"""The life of a rank's process: it sets up torchrun's environment, runs the script and reports how that ended."""

from __future__ import annotations

import atexit
import os
import random
import resource
import runpy
import sys
import threading
import traceback
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import torch

from simdist.launcher import metrics
from simdist.launcher.arena import Arena
from simdist.launcher.protocol import Exit, ScriptSpec
from simdist.launcher.rank.compute_meters import FlopMeter, ThreadTimeMeter
from simdist.launcher.rank.connection import HubConnection
from simdist.launcher.rank.context import RankContext
from simdist.launcher.rank.cuda_shim import explain_gpu_failure, install_cuda_shim
from simdist.launcher.rank.loss_pattern import LossReader
from simdist.launcher.rank.recorder import Recorder
from simdist.launcher.rank.steps import StepTracker
from simdist.launcher.rank.torch_hooks import install_hooks


def run_rank(spec: ScriptSpec, rank: int, connection: Connection, arena: Arena) -> None:
    """Run the script as ``rank``, in a process that was just forked from the host."""
    meter = FlopMeter() if spec.flops_per_second is None else ThreadTimeMeter(spec.flops_per_second)
    context = RankContext(spec, rank, HubConnection(connection, arena), meter, recorder := Recorder(meter.take))
    steps, error, notes, pid = StepTracker(context), None, [], os.getpid()
    try:
        _set_environment(spec, rank)
        notes = install_hooks(context)
        install_cuda_shim(context, notes)
        steps.install()
        metrics.sinks.append(steps.log)
        if spec.loss_pattern is not None:
            readers: list[Any] = [LossReader(x, spec.loss_pattern, steps.log) for x in (sys.stdout, sys.stderr)]
            sys.stdout, sys.stderr = readers
        meter.start(lambda: recorder.block_host(recorder.mark()))
        _run_script(spec)
    except SystemExit as exit:
        if exit.code not in (None, 0):
            error = f"exited with status {exit.code}" if isinstance(exit.code, int) else f"exited: {exit.code}"
    except BaseException as failure:
        error = _report_exception(failure, rank)
    if os.getpid() != pid:  # a process that the script forked has returned
        return
    if error is None:
        threading._shutdown()  # type: ignore[attr-defined]  # as the interpreter does before it exits
        atexit._run_exitfuncs()
    if error is None or steps.has_updated:
        steps.end_step()
    sys.stdout.flush()
    sys.stderr.flush()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    context.hub.send(Exit(error, (*notes, *meter.list_notes()), peak))


def _set_environment(spec: ScriptSpec, rank: int) -> None:
    per_node = spec.workers_per_node or spec.workers
    variables = {
        **dict.fromkeys(("RANK", "ROLE_RANK"), rank),
        **dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE"), spec.workers),
        "LOCAL_RANK": rank % per_node,
        "LOCAL_WORLD_SIZE": per_node,
        "GROUP_RANK": rank // per_node,
        "GROUP_WORLD_SIZE": spec.workers // per_node,
        "ROLE_NAME": "default",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": 29500,
        "TORCHELASTIC_RUN_ID": "none",
        **dict.fromkeys(("TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS"), 0),
        # Compiled code would hide its operators from the FLOP count.
        "TORCHDYNAMO_DISABLE": 1,
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    os.chdir(spec.directory)
    # Forked ranks would otherwise share their random state, which separate processes do not.
    generator = random.Random(f"{spec.seed}/{rank}")
    random.seed(generator.getrandbits(64))
    np.random.seed(generator.getrandbits(32))  # noqa: NPY002  # the script may use the global generator
    torch.manual_seed(generator.getrandbits(63))


def _run_script(spec: ScriptSpec) -> None:
    sys.argv = [spec.script, *spec.args]
    sys.path.insert(0, os.getcwd() if spec.module else os.path.dirname(os.path.realpath(spec.script)))
    if spec.module:
        runpy.run_module(spec.script, run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(spec.script, run_name="__main__")


def _report_exception(failure: BaseException, rank: int) -> str:
    """Print the traceback from the script's first frame on, and return a summary."""
    frames = failure.__traceback__
    while frames and frames.tb_next and frames.tb_frame.f_globals.get("__name__") in (__name__, "runpy"):
        frames = frames.tb_next
    lines = "".join(traceback.format_exception(type(failure), failure, frames)).splitlines()
    sys.stderr.write("".join(f"[rank{rank}]: {line}\n" for line in lines))
    first_line = str(failure).strip().partition("\n")[0]
    advice = explain_gpu_failure(failure)
    return f"raised {type(failure).__name__}: {first_line}" + (f"\n{advice}" if advice else "")
