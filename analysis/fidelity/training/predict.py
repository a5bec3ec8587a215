"""Simulate the measured training steps with the same model, mesh, method and links.

Nothing is fitted to the step times. The network model comes from :mod:`analysis.fidelity.real_links.predict`, and
compute times from profiles measured without a network.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from analysis.fidelity.real_links.cases import DATA, read
from analysis.fidelity.real_links.links import frames_per_piece
from analysis.fidelity.real_links.predict import FRAME_BYTES, HEADER_BYTES, MTU, message_overhead
from analysis.fidelity.training.measure import MEMBERS, Measured, profile_file
from analysis.fidelity.training.methods import LR, ONE_BUCKET, RANK, START
from analysis.fidelity.training.model import BATCH
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_step_simulator

MODEL = Path(__file__).with_name("model.py")

#: Scenario settings per method. FSDP2 has no overlap on CPUs, which lack streams.
SETTINGS: dict[str, dict[str, Any]] = {
    "ddp": {"overlap": {"policy": "ddp"}},
    "powersgd": {
        "overlap": {"policy": "ddp", "bucket": ONE_BUCKET * 2**20, "first_bucket": ONE_BUCKET * 2**20},
        "compression": {"replicas": {"name": "powersgd", "rank": RANK, "start": START}},
    },
    "fsdp": {"overlap": {"policy": "none"}},
}


@dataclass(frozen=True)
class Prediction:
    """A measured case and its simulated result.

    Attributes:
        seconds: simulated step time.
        compute_seconds: one worker's compute time per step.
        largest_payload: bytes of the largest collective.
        frame_bytes: wire bytes per host and step, including headers and acknowledgments.
    """

    case: Measured
    seconds: float
    compute_seconds: float
    largest_payload: int
    frame_bytes: float

    @property
    def error(self) -> float:
        """Signed relative error of the simulated time."""
        return self.seconds / self.case.seconds - 1

    @property
    def byte_error(self) -> float:
        """Signed relative error of the bytes."""
        return self.frame_bytes / self.case.tx_bytes - 1


def predict(case: Measured) -> Prediction:
    """Simulate one step of a case."""
    chosen = scenario(case.method, case.members, network(case.rate, case.members))
    mesh, step = chosen.mesh.shape, recorded(case.method, case.members)
    simulator = build_step_simulator(chosen)
    timing = simulator.simulate(step)
    sent = Ledger(mesh, simulator.plans).step_bytes(step) / case.members
    return Prediction(
        case,
        timing.duration,
        timing.compute_seconds,
        max(task.payload_bytes for task in timing.graph.tasks),
        count_frame_bytes(sent, case),
    )


def count_frame_bytes(sent: float, case: Measured) -> float:
    """Return the wire bytes of a host that sends ``sent`` payload bytes, with headers and acknowledgments."""
    return sent * (MTU + FRAME_BYTES + acknowledgements(case.rate, case.members)) / (MTU - HEADER_BYTES)


def scenario(method: str, members: int, links: Mapping[str, Any]) -> Scenario:
    """Return the scenario that mirrors a case, with the given link settings."""
    sharded = method == "fsdp"
    return Scenario.from_dict(
        {
            "steps": START + 1,
            "workload": {
                "name": "module",
                "model": f"{MODEL}:ByteGPT",
                "loss": f"{MODEL}:loss",
                "dataset": f"{MODEL}:make_data",
                "batch": BATCH,
            },
            "mesh": {"replicas": 1 if sharded else members, "shards": members if sharded else 1},
            "optimizer": {"name": "adamw", "lr": LR},
            "network": links,
            # The measured profile already includes the hooks' compute time.
            "compute": {"profile": str(profile_file(method, members)), "codec": "free"},
            **SETTINGS[method],
        }
    )


def network(rate: float, members: int) -> dict[str, Any]:
    """Return the settings of the throttled links."""
    return {
        "topology": "star",
        "bandwidth": rate,
        "latency": 0.0,
        "message_overhead": calibrated(),
        "mtu": MTU,
        "header_bytes": HEADER_BYTES,
        "frame_bytes": FRAME_BYTES + round(acknowledgements(rate, members)),
        "collectives": "gloo",
    }


def acknowledgements(rate: float, members: int) -> float:
    """Return the acknowledgment bytes on a host's link per segment that it sends.

    In a ring of three or more, a host acknowledges as much data to one neighbor as it sends to the other. Between two
    hosts, acknowledgments are piggybacked on data.
    """
    if members == 2:
        return 0.0
    return (HEADER_BYTES + FRAME_BYTES) / max(2, frames_per_piece(rate, members))


@cache
def calibrated() -> float:
    """Return the per-message overhead in seconds, calibrated on a measured point-to-point send."""
    return message_overhead(read(DATA / "measured.csv"))


@cache
def task() -> Task:
    """Return the model and its data as a simdist task."""
    return build_task(scenario("ddp", MEMBERS[0], {}))


@cache
def recorded(method: str, members: int) -> StepOps:
    """Train a few steps and return the operations of the last one, which do not depend on the network."""
    chosen = scenario(method, members, {})
    with build_engine(chosen, build_job(chosen, task())) as engine:
        *_, last = engine.steps(1, chosen.steps)
    return last.ops
