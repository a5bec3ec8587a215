"""The server that forks the local ranks, which ends with the command.

It would otherwise live as long as any rank. ``multiprocessing`` runs code in that server only by importing it, so the
command sets an environment variable for the server that imports this module.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from multiprocessing import forkserver

from simdist._src.base.machine.parent_death import die_with_parent

_SERVER_VARIABLE = "SIMDIST_IS_RANK_SERVER"


def start_server(modules: Sequence[str]) -> None:
    """Start the fork server of ``multiprocessing``, unless it is running. Its forks share the imported ``modules``."""
    forkserver.set_forkserver_preload([__name__, *modules])
    os.environ[_SERVER_VARIABLE] = "1"
    try:
        forkserver.ensure_running()
    finally:
        del os.environ[_SERVER_VARIABLE]


if os.environ.pop(_SERVER_VARIABLE, None):
    die_with_parent()
