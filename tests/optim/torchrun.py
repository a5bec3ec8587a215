"""Real gloo ranks on the loopback interface."""

import os
import socket
import subprocess
import sys
from pathlib import Path


def run_torchrun(ranks, script, *arguments):
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    # Forked ranks share the imports, which take most of the time.
    torchrun = (
        "import simdist.optim, simdist.scenario, torch._dynamo, torch.distributed.run; torch.distributed.run.main()"
    )
    command = [
        sys.executable,
        "-c",
        torchrun,
        f"--nproc-per-node={ranks}",
        "--start-method=fork",
        "--master-addr=127.0.0.1",
    ]
    command += [f"--master-port={port}", "--run-path", script, *map(str, arguments)]
    loopback = "lo0" if sys.platform == "darwin" else "lo"
    path = os.pathsep.join(filter(None, (str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH"))))
    environment = os.environ | {"GLOO_SOCKET_IFNAME": loopback, "PYTHONPATH": path}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done
