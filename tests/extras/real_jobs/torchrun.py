"""Real gloo ranks on the loopback interface."""

import os
import socket
import sys

from tests.warm_python import WARM_PYTHON


def run_torchrun(ranks, script, *arguments, preloaded=()):
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    # Forked ranks share the imports, which take most of the time.
    options = [f"--nproc-per-node={ranks}", "--start-method=fork", "--master-addr=127.0.0.1", f"--master-port={port}"]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    torchrun = "".join(f"import {name}; " for name in preloaded) + "from torch.distributed.run import main; main()"
    done = WARM_PYTHON.run("-c", torchrun, *options, "--run-path", script, *arguments, env=environment)
    assert done.returncode == 0, done.stderr
    return done
