"""A helper process for the device tests.

A torch backend cannot be unregistered, and CUDA, Ray and deterministic mode all leave settings in the environment. None
of that may reach the tests that run later in pytest's process, so the runs happen here.
"""

import os
import subprocess
import sys
import traceback
import warnings
from contextlib import contextmanager
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path

from simdist.errors import InputError

_ROOT = Path(__file__).parents[2]


@contextmanager
def start_process():
    """Yield a function that calls ``function(*args, **kwargs)`` in a new process, and returns its result."""
    ours, theirs = Pipe()
    command = [sys.executable, "-m", __name__, str(theirs.fileno())]
    # Ray's workers inherit the path, and import the stand-in from it.
    path = os.pathsep.join(filter(None, [str(_ROOT), os.environ.get("PYTHONPATH")]))
    with theirs:
        child = subprocess.Popen(command, pass_fds=[theirs.fileno()], env={**os.environ, "PYTHONPATH": path})

    def call(function, *args, **kwargs):
        ours.send((function, args, kwargs))
        try:
            result, error = ours.recv()
        except BaseException:
            child.kill()  # after a timeout, its late answer would be taken for the next call's
            raise
        if error:
            raise error
        return result

    with child, ours:
        try:
            yield call
        finally:
            child.kill()


def _serve(connection):
    warnings.simplefilter("error")  # as in pytest's process
    while True:
        try:
            function, args, kwargs = connection.recv()
        except EOFError:
            return
        try:
            connection.send((function(*args, **kwargs), None))
        except InputError as error:
            traceback.print_exc()
            connection.send((None, InputError(str(error))))
        except Exception:  # the parent re-raises it in the test
            connection.send((None, RuntimeError(traceback.format_exc())))


if __name__ == "__main__":
    with Connection(int(sys.argv[1])) as parent:
        _serve(parent)
