"""The life of a rank's process: it sets up torchrun's environment, runs the script and reports how that ended."""

from __future__ import annotations

import atexit
import builtins
import gc
import importlib
import os
import pkgutil
import random
import runpy
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from importlib.machinery import SourceFileLoader
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from types import ModuleType
from typing import Any, NoReturn

import numpy as np
import torch

from simdist._src.base.errors import ProgramError, join_first
from simdist._src.base.machine.allocator import raise_allocator_thresholds
from simdist._src.engines.engine import peak_rss_bytes
from simdist._src.extras.launcher import metrics
from simdist._src.extras.launcher.arena import Arena
from simdist._src.extras.launcher.kernels.attention import fuse_scaled_dot_product
from simdist._src.extras.launcher.kernels.flash_packages import provide_flash_attention
from simdist._src.extras.launcher.kernels.fused_adam import provide_fused_adam
from simdist._src.extras.launcher.kernels.fused_layers import fuse_layers
from simdist._src.extras.launcher.kernels.importer import StandInFinder
from simdist._src.extras.launcher.lobby import JoinRequest, send_request
from simdist._src.extras.launcher.protocol import Exit, Heartbeat, ScriptSpec, ShapeReport
from simdist._src.extras.launcher.rank.children import watch_children
from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions
from simdist._src.extras.launcher.rank.compute_meters import ComputeMeter, FlopMeter, ThreadTimeMeter
from simdist._src.extras.launcher.rank.connection import HubConnection
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_shim import explain_gpu_failure, install_cuda_shim
from simdist._src.extras.launcher.rank.loss_pattern import LossReader
from simdist._src.extras.launcher.rank.recorder import Recorder
from simdist._src.extras.launcher.rank.shape_hooks import install_shape_hooks
from simdist._src.extras.launcher.rank.steps import StepTracker
from simdist._src.extras.launcher.rank.torch_hooks import install_hooks
from simdist._src.extras.launcher.shapes.memory import MemoryMeter

#: Imported before torch is patched, and before the fork so that ranks share them. Every optimizer imports the compiler.
PRELOADED = ("torch._dynamo", "torch.distributed.fsdp", "torch.distributed.tensor")
#: The most functions that a note names.
_MAX_FUNCTIONS = 12
#: Packages of which a process cannot load a second copy.
_NATIVE_PACKAGES = ("torch", "numpy")


def run_rank(spec: ScriptSpec, rank: int, connection: Connection, arena: Arena, lobby: socket.socket) -> int:
    """Run the script as ``rank``, in a process that was just forked from the host, and return its exit status."""
    process = RankProcess(spec, rank, connection, arena, lobby)
    try:
        _set_environment(spec, rank)
        _yield_to_hub()
        os.chdir(spec.directory)
        _seed_generators(f"{spec.seed}/{rank}")
        process.install()
        run_script(spec)
    except BaseException as failure:
        if not process.is_rank:  # a process that the script forked has returned
            raise
        if not _is_success(failure):
            process.finish(failure)
            return 1
    finally:
        # Like any other object, one of the script's that only torch's modules refer to must be finalized.
        gc.unfreeze()
        _finalize_script_first()
    run_exit_handlers()
    process.finish(None)
    return 0


class RankProcess:
    """A process of the script: a rank, or a child that may become one.

    Attributes:
        commands: The programs that the script has started, and that could train unseen.
    """

    def __init__(self, spec: ScriptSpec, rank: int, connection: Connection, arena: Arena, lobby: socket.socket) -> None:
        self._regions = CompiledRegions()
        meter: ComputeMeter
        if spec.flops_per_second is None:
            meter = FlopMeter(self._regions, needs_mode=lambda: spec.shapes_only or self._context.uses_cuda)
        else:
            meter = ThreadTimeMeter(spec.flops_per_second)
        self._context = RankContext(spec, rank, HubConnection(connection, arena), meter, Recorder(meter.take))
        self._steps = StepTracker(self._context)
        self._connection = connection
        self._lobby = lobby
        self._pid: int | None = os.getpid()
        self._notes: list[str] = []
        self.commands: list[str] = []
        self._report_shapes: Callable[[], ShapeReport | None] = lambda: None

    @property
    def is_rank(self) -> bool:
        """Whether the calling process is connected to the hub."""
        return os.getpid() == self._pid

    def install(self) -> None:
        """Patch torch in this process, and begin to record."""
        context = self._context
        steps = self._steps
        exit_now = os._exit
        raise_allocator_thresholds()
        self._notes = install_hooks(context)
        memory = MemoryMeter(context.recorder)
        regions = self._regions
        regions.install()
        install_cuda_shim(context, self._notes, memory, regions)
        fuse_scaled_dot_product(context)
        fuse_layers()
        finder = StandInFinder()
        if context.spec.cuda_available:
            sys.meta_path.insert(0, finder)
            provide_flash_attention(context, finder)
            provide_fused_adam(finder)
        steps.install()
        watch_children(self)
        metrics.sinks.append(steps.log)
        if (pattern := context.spec.loss_pattern) is not None:
            readers: list[Any] = [LossReader(x, pattern, steps.log) for x in (sys.stdout, sys.stderr)]
            sys.stdout, sys.stderr = readers

        def finish_and_exit(status: int) -> NoReturn:
            try:
                self.finish(SystemExit(status))
            finally:
                exit_now(status)

        os._exit = finish_and_exit
        if context.spec.shapes_only:
            self._report_shapes = install_shape_hooks(context, memory, regions, finder)
        context.meter.start(lambda: context.recorder.block_host(context.recorder.mark()))

    def join(self, rank: int, workers: int, timeout: float) -> None:
        """Become a rank, unless this process is one. Negative arguments come from the environment, as in torch."""
        context = self._context
        if self.is_rank:
            if context.spec.spawn and not context.groups:
                self._connection.send(Heartbeat())  # any message makes the host start the other ranks
            return
        rank = rank if rank >= 0 else int(os.environ["RANK"])
        workers = workers if workers >= 0 else int(os.environ["WORLD_SIZE"])
        arena = Arena()
        self._connection, theirs = Pipe()
        self._pid = os.getpid()
        with theirs:
            send_request(self._lobby, JoinRequest(rank, workers, timeout, self._pid), theirs, arena)
        context.rank = rank
        context.spec = replace(context.spec, workers=workers)
        context.hub.connect(self._connection, arena)
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(workers))
        self._steps.claim()

    def describe_child(self, number: int) -> tuple[Callable[..., None], tuple[Any, ...]] | None:
        """Return the call that prepares a new interpreter, or None if this process trains, so that it is a helper."""
        context = self._context
        return None if self._trains else (_prepare_child, (context.spec, context.rank, number, self._lobby))

    def finish(self, failure: BaseException | None) -> None:
        """If this process is a rank, send its last step and how the script ended."""
        if not self.is_rank:
            return
        context = self._context
        steps = self._steps
        error = None if failure is None or _is_success(failure) else _report_failure(failure, context.rank)
        if error is None and self.commands and not (self._trains or context.spec.spawn):
            error = (
                f"ran {self.commands[0]} and did not train itself, but only torch.multiprocessing.spawn and "
                "multiprocessing.Process start ranks that simdist sees; launch the script that trains"
            )
        if error is None or steps.has_updated:
            steps.end_step()
        notes = (*self._notes, *context.notes, *context.meter.list_notes(), *steps.list_notes())
        if functions := join_first(sorted(context.cpu_functions), _MAX_FUNCTIONS):
            notes += (f"these functions lead to GPU kernels, so they were shown the CPU as the device: {functions}",)
        idle = frozenset(() if context.has_reduced else context.wrappers)
        context.hub.send(
            Exit(error, notes, peak_rss_bytes(), self._report_shapes(), idle, context.hub.background_bytes)
        )
        # Finalizers must fail rather than wait for the hub, which takes the end of the connection for the process's.
        os.dup(self._connection.fileno())
        self.disconnect()

    def disconnect(self) -> None:
        """Stop being a rank."""
        self._pid = None
        self._steps.release()
        self._connection.close()

    @property
    def _trains(self) -> bool:
        return bool(self._context.groups or self._steps.steps or self._steps.has_updated)


def run_script(spec: ScriptSpec) -> None:
    """Run the script like a new ``python``, as ``__main__``, which stays in place for threads and exit handlers.

    Raises:
        ProgramError: If the script's folder has its own copy of torch or numpy.
    """
    sys.argv = [spec.script, *spec.args]
    if not getattr(sys.flags, "safe_path", False):
        sys.path.insert(0, os.getcwd() if spec.module else os.path.dirname(os.path.realpath(spec.script)))
        _unload_shadowed_modules(sys.path[0])
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    path = os.path.abspath(spec.script)
    if spec.module:
        runpy._run_module_as_main(spec.script)  # type: ignore[attr-defined]  # what `python -m` calls
    elif path.endswith(".pyc") or pkgutil.get_importer(path) is not None:  # compiled, or an archive
        runpy.run_path(path, run_name="__main__")
    else:
        loader = SourceFileLoader("__main__", path)
        vars(main).update(__file__=path, __cached__=None, __loader__=loader)
        exec(compile(loader.get_data(path), path, "exec", dont_inherit=True), vars(main))


def _finalize_script_first() -> None:
    """Have Python release the script's globals one by one at exit, before those of the libraries that they need.

    It does so for the modules that are still in use, the latest first. It collects the globals of any other module all
    at once, and an open gzip file then loses its end.
    """
    vars(sys)["_simdist_script"] = sys.modules["__main__"] = sys.modules.pop("__main__")


def run_exit_handlers() -> None:
    """Wait for non-daemon threads and run the ``atexit`` handlers now, while they can still communicate."""
    threading._shutdown()  # type: ignore[attr-defined]  # the interpreter's first step when it exits
    atexit._run_exitfuncs()


def _unload_shadowed_modules(folder: str) -> None:
    """Forget the modules that the host has imported, but that the script would find in ``folder`` first."""
    for found in pkgutil.iter_modules([folder]):
        name = found.name
        spec = getattr(sys.modules.get(name), "__spec__", None)
        if spec is None or not spec.has_location or name in ("simdist", "encodings"):
            continue
        if os.path.realpath(spec.origin).startswith(os.path.realpath(os.path.join(folder, name))):
            continue
        if name in _NATIVE_PACKAGES:
            raise ProgramError(f"got a copy of {name} in {folder}; expected that folder on PYTHONPATH, to use the copy")
        for loaded in [loaded for loaded in sys.modules if loaded.partition(".")[0] == name]:
            del sys.modules[loaded]


def _prepare_child(spec: ScriptSpec, parent: int, number: int, lobby: socket.socket) -> None:
    """Patch torch in an interpreter that ``multiprocessing`` has started."""
    for name in PRELOADED:
        importlib.import_module(name)
    _seed_generators(f"{spec.seed}/{parent}/{number}")
    process = RankProcess(spec, parent, Pipe()[0], Arena(), lobby)
    process.install()
    process.disconnect()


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


def _yield_to_hub() -> None:
    """Keep this process from preempting the hub that has woken it, while other ranks still wait for their replies."""
    with suppress(OSError):  # a sandbox may forbid either call
        if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _seed_generators(seed: str) -> None:
    # Forked ranks would otherwise share their random state, and spawned ones would not be reproducible.
    generator = random.Random(seed)
    random.seed(generator.getrandbits(64))
    np.random.seed(generator.getrandbits(32))  # noqa: NPY002  # the script may use the global generator
    torch.manual_seed(generator.getrandbits(63))


def _is_success(failure: BaseException) -> bool:
    return isinstance(failure, SystemExit) and failure.code in (None, 0)


def _report_failure(failure: BaseException, rank: int) -> str:
    """Return a summary. For an error, also print the traceback from the script's first frame on."""
    if isinstance(failure, SystemExit):
        return f"exited with status {failure.code}" if isinstance(failure.code, int) else f"exited: {failure.code}"
    if isinstance(failure, KeyboardInterrupt):
        return "was interrupted"
    frames = failure.__traceback__
    ours = ("simdist._src.extras.launcher.", "runpy")
    while frames and frames.tb_next and str(frames.tb_frame.f_globals.get("__name__")).startswith(ours):
        frames = frames.tb_next
    lines = "".join(traceback.format_exception(type(failure), failure, frames)).splitlines()
    with suppress(OSError, ValueError):  # the script has closed the stream, or redirected it to a full disk
        sys.stderr.write("".join(f"[rank{rank}]: {line}\n" for line in lines))
    first_line = str(failure).strip().partition("\n")[0]
    advice = explain_gpu_failure(failure)
    return f"raised {type(failure).__name__}: {first_line}" + (f"\n{advice}" if advice else "")
