"""Observation of the processes that a script starts, as with ``torch.multiprocessing.spawn``.

They start as they would under ``python``, but with simdist's replacements of torch in place. One that calls
``init_process_group`` becomes that rank. All others, such as data loaders, are not recorded.
"""

from __future__ import annotations

import itertools
import multiprocessing.spawn
import os
import re
import subprocess
from collections.abc import Callable, Sequence
from multiprocessing.process import BaseProcess
from typing import Any, Protocol

import torch.distributed as dist
from torch.multiprocessing.spawn import _wrap

from simdist._src.extras.launcher.rank.cuda_patches import rewrite_arguments

#: Commands that may start ranks in new interpreters, which do not have simdist's replacements.
_LAUNCHERS = re.compile(r"\b(torchrun|deepspeed|accelerate|mpirun|python[\d.]*)\s(?!-[cV]\b|--version)")


class ScriptProcess(Protocol):
    """The process that is being observed; see :class:`simdist._src.extras.launcher.rank.main.RankProcess`."""

    commands: list[str]

    def join(self, rank: int, workers: int, timeout: float) -> None: ...

    def finish(self, failure: BaseException | None) -> None: ...

    def describe_child(self, number: int) -> tuple[Callable[..., None], tuple[Any, ...]] | None: ...


class _CallOnUnpickling:
    def __init__(self, call: tuple[Callable[..., None], tuple[Any, ...]]) -> None:
        self._call = call

    def __reduce__(self) -> tuple[Callable[..., None], tuple[Any, ...]]:
        return self._call


def watch_children(process: ScriptProcess) -> None:
    """Patch ``multiprocessing`` and ``subprocess``. torch's process groups must have been replaced already."""
    _watch_groups(process)
    _prepare_new_interpreters(process)
    _report_exits(process)

    def note_command(arguments: dict[str, Any]) -> None:
        words = arguments["args"]
        command = " ".join(map(str, words)) if isinstance(words, list | tuple) else str(words)
        if found := _LAUNCHERS.search(command):
            process.commands.append(found[1])

    rewrite_arguments(subprocess.Popen, "__init__", note_command)


def _watch_groups(process: ScriptProcess) -> None:
    c10d: Any = dist.distributed_c10d
    rendezvous, create_group = c10d.rendezvous, c10d._new_process_group_helper

    def join(rank: int, workers: int, options: dict[str, Any]) -> None:
        process.join(rank, workers, (options.get("timeout") or c10d.default_pg_timeout).total_seconds())

    def join_and_meet(url: str, rank: int = -1, world_size: int = -1, **options: Any) -> Any:
        join(rank, world_size, options)
        return rendezvous(url, rank, world_size, **options)

    def join_and_create(size: int, rank: int, ranks: Sequence[int], *args: Any, **options: Any) -> Any:
        if not ranks:  # a script that brings its own store has no rendezvous
            join(rank, size, options)
        return create_group(size, rank, ranks, *args, **options)

    c10d.rendezvous, c10d._new_process_group_helper = join_and_meet, join_and_create


def _prepare_new_interpreters(process: ScriptProcess) -> None:
    get_data, numbers = multiprocessing.spawn.get_preparation_data, itertools.count()

    def add_setup(name: str) -> dict[str, Any]:
        # The child unpickles this before it imports the script, whose top level may already ask for CUDA.
        call = process.describe_child(next(numbers))
        return get_data(name) | ({"simdist": _CallOnUnpickling(call)} if call else {})

    multiprocessing.spawn.get_preparation_data = add_setup


def _report_exits(process: ScriptProcess) -> None:
    base: Any = BaseProcess
    bootstrap = base._bootstrap

    def bootstrap_and_report(child: Any, *args: Any, **kwargs: Any) -> Any:
        run, by_torch = child.run, child._target is _wrap
        if by_torch and not dist.is_initialized():
            os.environ.update(dict.fromkeys(("RANK", "LOCAL_RANK"), str(child._args[1])))

        def run_and_report() -> None:
            try:
                run()
            except BaseException as failure:
                # torch hands an exception to the parent, and then exits.
                hidden = by_torch and isinstance(failure, SystemExit) and failure.code and failure.__context__
                process.finish(failure.__context__ if hidden else failure)
                raise
            process.finish(None)

        child.run = run_and_report
        return bootstrap(child, *args, **kwargs)

    base._bootstrap = bootstrap_and_report
