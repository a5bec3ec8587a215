"""Compare ``simdist plan`` with the step times of ProtocolNanoGPT's two baselines, and write ``errors.csv``.

Source: github.com/PluralisResearch/ProtocolNanoGPT at 0551bc3b6117, ``records/``. Its runs compute on eight H100s and
delay each message by a formula, so the published times are themselves a model of the network. Nothing here is fitted.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

from analysis.fidelity.published.__main__ import format_table
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario

ERRORS = Path(__file__).with_name("errors.csv")
STAGES, SEQUENCES, CONTEXT = 8, 512, 1024
#: Bit/s and one-way seconds between neighboring stages.
BANDWIDTH, LATENCY = 200e6, 0.05
#: A rate in bit/s at which transfers take negligible time.
UNLIMITED = 1e15
#: The first two are simdist's own models of the stated link, and the others imitate the source's meter.
LINK_MODELS = {
    "line": "Plain: a full-duplex link per boundary",
    "star": "Plain: an uplink and a downlink per stage",
    "downlink": "Meter, approximated: a fairly shared downlink",
    "receiver": "Meter: a delay in the receiver",
}


class Record(NamedTuple):
    """A published run.

    Attributes:
        seconds: The steady-state step time.
        hidden: Hidden size of the MLP.
        batch: Sequences per micro-batch.
        channels: Activations per token that cross a boundary.
        token_bytes: Bytes per token that cross a boundary in each direction.
    """

    name: str
    seconds: float
    hidden: int
    batch: int
    channels: int
    token_bytes: int
    schedule: Mapping[str, Any]


RECORDS = (
    Record("Vanilla", 100.475, 4096, 8, 1024, 2048, {"name": "pipeline"}),
    Record("ReparamSSN", 19.889, 11292, 16, 160, 322, {"name": "subspace", "rank": 160}),
)


def build_scenario(record: Record, timing: Mapping[str, Any]) -> Scenario:
    """Return one 1F1B step of a published run, with one block per stage and the sections in ``timing``."""
    model = {"width": 1024, "depth": STAGES, "heads": 8, "hidden": record.hidden, "vocabulary": 50304, "mlp": "gelu"}
    return Scenario.from_dict(
        {
            "steps": 1,
            "workload": {"name": "decoder", **model, "context": CONTEXT, "batch": record.batch},
            "mesh": {"stages": STAGES, "split_at": [f"blocks.{block}" for block in range(1, STAGES)]},
            "accumulate": SEQUENCES // record.batch,
            "schedule": record.schedule,
            "optimizer": {"name": "adamw", "lr": 1e-3},
            "wire": {"params": "bf16", "activations": "bf16", "activation_grads": "bf16"},
            "compute": {"device": "h100"},
            "overlap": {"policy": "none"},
            **timing,
        }
    )


def select_links(record: Record, model: str, folder: Path) -> dict[str, dict[str, Any]]:
    """Return the network and compute settings of one of ``LINK_MODELS``. Files that they need go into ``folder``."""
    tokens = record.batch * CONTEXT
    bits = 8 * record.token_bytes * tokens
    # The meter keeps the inbound wire busy for this long per message.
    seconds = bits / BANDWIDTH + LATENCY
    if model == "line":
        return {"network": {"topology": "line", "bandwidth": BANDWIDTH, "latency": LATENCY}}
    if model == "star":  # A message crosses two links.
        return {"network": {"topology": "star", "bandwidth": BANDWIDTH, "latency": LATENCY / 2}}
    if model == "downlink":
        return {"network": {"topology": "star", "bandwidth": bits / seconds, "upload": UNLIMITED, "latency": 0.0}}
    # The meter sleeps in the receiver, for one message after another in program order, which is how decoding is timed.
    delays = folder / "delays.json"
    delays.write_text(json.dumps({"bf16": {"decode": {tokens * record.channels: seconds}}}), encoding="utf-8")
    return {"network": {"bandwidth": UNLIMITED, "latency": 0.0}, "compute": {"device": "h100", "codec": str(delays)}}


def predict(record: Record, model: str) -> dict[str, Any]:
    """Return a run's planned bytes per token and boundary, its step time and the signed relative error."""
    with tempfile.TemporaryDirectory() as folder:
        planned = plan(build_scenario(record, select_links(record, model, Path(folder))))
    crossings = (STAGES - 1) * SEQUENCES * CONTEXT
    sent = {purpose: size * STAGES / crossings for (purpose, _), size in planned.sent.items()}
    return {
        "run": record.name,
        "links": model,
        "token_bytes": record.token_bytes,
        "planned_forward_bytes": sent["activations"],
        "planned_backward_bytes": sent["activation_grads"],
        "seconds": record.seconds,
        "planned_seconds": planned.step_seconds,
        "error": planned.step_seconds / record.seconds - 1,
    }


def tabulate(cases: pd.DataFrame) -> Iterator[Sequence[str]]:
    """Yield the published step times, and the predictions and errors under each model of the links."""
    yield "Links", *(record.name for record in RECORDS)
    yield "Published", *(f"{record.seconds:.3f} s" for record in RECORDS)
    for model, title in LINK_MODELS.items():
        rows = cases[cases.links == model]
        pairs = zip(rows.planned_seconds, rows.error, strict=True)
        yield title, *(f"{seconds:.2f} s, {error:+.1%}" for seconds, error in pairs)


def main() -> None:
    """Write every error and print the summary."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.pipelines", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="no effect; accepted for make fidelity-measure")
    parser.parse_args()
    errors = pd.DataFrame(predict(record, model) for record in RECORDS for model in LINK_MODELS)
    errors.to_csv(ERRORS, index=False, float_format="%.4f")
    print(format_table(tabulate(pd.read_csv(ERRORS))))


if __name__ == "__main__":
    main()
