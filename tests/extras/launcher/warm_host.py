"""Launches whose host process is forked from an interpreter that has already imported torch."""

import subprocess
from types import SimpleNamespace
from unittest import mock

from simdist._src.extras.launcher import host_process
from tests.warm_python import WARM_PYTHON

#: Finalizing torch's modules would take a second in each rank.
_WITHOUT_FINALIZATION = """
import os
try:
    exec({!r})
except SystemExit as end:
    os._exit(end.code)
"""


def _fork_host(command, *, stdout, stderr, env, pass_fds, **options):
    code, *arguments = command[command.index("-c") + 1 :]
    descriptors = {1: stdout or 1, 2: stderr or 2, **{descriptor: descriptor for descriptor in pass_fds}}
    return WARM_PYTHON.start(["-c", _WITHOUT_FINALIZATION.format(code), *arguments], None, env, descriptors)


def fork_hosts():
    """Return a context in which launches on this machine start within a fraction of a second."""
    return mock.patch.object(host_process, "subprocess", SimpleNamespace(Popen=_fork_host, PIPE=subprocess.PIPE))
