"""``simdist measure`` on the throttled test bed. Needs root, iproute2 and two idle cores."""

from __future__ import annotations

import random
import shutil
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Protocol

from analysis.fidelity.real_links.links import Hosts
from simdist._src.extras.measurement.result_file import edit_result

#: Jumbo frames, because the ranks have no core to spare for the test bed's packets.
MTU = 9000
ON_HOST = Path(__file__).with_name("on_host.py")


class Case(Protocol):
    """One launch: its replicas and shards, its links' one-way delay in ms and rate in Mbit/s, and its result's file."""

    @property
    def mesh(self) -> tuple[int, int]: ...
    @property
    def delay(self) -> int: ...
    @property
    def rate(self) -> int: ...
    @property
    def file_name(self) -> str: ...


def measure_cases(scenario: Path, cases: Sequence[Case], folder: Path) -> None:
    """Measure the cases that have no file yet, in a random order, so that drift cannot pass for an effect of a link."""
    folder.mkdir(exist_ok=True)
    for number, case in enumerate(random.Random(0).sample(cases, len(cases)), 1):
        if (folder / case.file_name).exists():
            continue
        print(f"{number} of {len(cases)}: {case.file_name}", flush=True)
        replicas, shards = case.mesh
        mesh = [f"--set=mesh.replicas={replicas}", f"--set=mesh.shards={shards}"]
        # Under real-time scheduling, gloo's threads could not preempt the training loop.
        hosts = Hosts(replicas * shards, case.rate * 1e6, delay=case.delay / 1e3, mtu=MTU, cold=False, priority=None)
        with hosts, TemporaryDirectory() as scratch:
            draft = Path(scratch, case.file_name)
            command = ["measure", str(scenario), *mesh, f"--out={draft}"]
            hosts.launch(ON_HOST, command, timeout=900)
            with edit_result(draft) as result:
                del result["machine"]["command"]  # it has this machine's paths
            shutil.move(draft, folder / case.file_name)
