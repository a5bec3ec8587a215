"""The bytes and times of a recorded run under one network."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from simdist._src.clock.communication.ledger import Ledger
from simdist._src.runs.mesh_history import MeshTraffic, count_link_bytes
from simdist._src.runs.replay.recording import Replay
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.storage.recorder import mean_times
from simdist._src.runs.storage.retimed_tables import LedgerTable
from simdist._src.runs.storage.steady_steps import SteadySteps


@dataclass(frozen=True)
class ReplayResult:
    """The result of replaying a run under one set of timing settings.

    Attributes:
        columns: the ``steps.parquet`` columns that replace those of the original run, as lists or arrays.
        table: the ledger, a log with one row per transfer.
        times: the start and end time of each ledger row, with shape [2, rows].
        sha256: the ledger's hash.
        trace: a trace of the first steps, if requested.
        traffic: the network and the transfers of each mesh that the run used.
        buckets: the entries of ``summary.json`` for ``overlap.buckets: auto``.
        headline: the entries of ``summary.json`` that only a launched script or an imported run has.
        steady: for a launched script, the steps that give its step time, and their transfers.
        replayed: the replay of the recorded steps, unless the run changed its mesh.
        ledger: the transfers of ``replayed`` without their times, if several networks share them.
    """

    columns: dict[str, Any]
    table: LedgerTable
    times: NDArray[np.float64]
    sha256: str
    trace: PerfettoTrace | None
    conditions: HasTimingConfig
    traffic: Sequence[MeshTraffic]
    buckets: Mapping[str, Any]
    headline: dict[str, Any] = field(default_factory=dict)
    steady: tuple[SteadySteps, MeshTraffic] | None = None
    replayed: Replay | None = None
    ledger: Ledger | None = None

    def count_link_bytes(self, key: str = "bandwidth") -> float | None:
        """Return the bytes per step on the links whose rate is ``network.<key>``; None if there are no such links."""
        return count_link_bytes(self.traffic, len(self.columns["simulated_seconds"]), key)

    def count_steady_link_bytes(self, key: str = "bandwidth") -> float | None:
        """Return :meth:`count_link_bytes` for the steps that give the step time."""
        if self.steady is None:
            return self.count_link_bytes(key)
        steps, traffic = self.steady
        return count_link_bytes([traffic], steps.length, key)

    def summarize_steady_steps(self) -> dict[str, float | None]:
        """Return the means of :meth:`summarize` that differ for the steps that give the step time."""
        if self.steady is None:
            return {}
        return {**self.steady[0].summarize(self.columns), "bottleneck_bytes_per_step": self.count_steady_link_bytes()}

    def summarize(self) -> dict[str, Any]:
        """Return the entries of ``summary.json`` that depend on the timing settings."""
        sent = np.asarray(self.columns["sent_bytes_per_worker"]).tolist()
        return {
            "simulated_seconds": float(self.columns["simulated_seconds"][-1]),
            **mean_times(self.columns),
            "bottleneck_bytes_per_step": self.count_link_bytes(),
            "sent_bytes_total": int(self.columns["sent_bytes_total"][-1]),
            "sent_bytes_per_worker_per_step": sum(sent) / len(sent),
            **self.table.padding,
            "ledger_sha256": self.sha256,
            **self.buckets,
            **self.headline,
        }
