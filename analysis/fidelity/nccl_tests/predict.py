"""Simulate each published nccl-tests run on a model of its machine.

Machines use the ``rail-optimised`` topology with the link rates in NCCL's source, and the ``nccl`` profile with any
forced settings. Latency is the value that the network plugin reports, or else :data:`LATENCY`. For network types with
no published latency, it is calibrated on the smallest row of one table (``latency_from``), and that row is excluded.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from analysis.fidelity.nccl_tests.published import BUS_FACTOR, Row, Table
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist.network import RailOptimised

#: GB/s of a GPU's NVLink, each direction: NCCL's own figures (v2.30.7, src/graph/topo.h, times the links of the GPU)
NVLINK = {"V100": 6 * 20.0, "A100": 12 * 20.0, "H100": 18 * 20.6, "H200": 18 * 20.6, "B200": 18 * 40.1}
#: GB/s between a GPU's PCIe switch and a NIC (x16, generations 3 to 5), from NCCL's topo.cc. This limits a 400 Gbit/s
#: NIC to 48 GB/s.
PCIE = {"V100": 12.0, "A100": 24.0, "H100": 48.0, "H200": 48.0, "B200": 48.0}
#: GPU model -> ``gpu`` setting of the ``nccl`` profile.
KIND = {"V100": "v100", "A100": "a100", "H100": "h100", "H200": "h100", "B200": "b200"}
#: Rows faster than this multiple of the launch time are launch-bound and are skipped.
LAUNCHING = 1.5
#: Default latency per link. A hop between NICs crosses two links.
LATENCY = 1e-6
#: nccl-tests operation name -> simdist operation name.
OPERATIONS = {"alltoall": "all_to_all"}


@dataclass(frozen=True)
class Prediction:
    """A published row and its simulated result.

    Attributes:
        seconds: simulated time.
        measured: published out-of-place time.
    """

    table: Table
    row: Row
    seconds: float
    measured: float

    @property
    def error(self) -> float:
        """Signed relative error of the simulated time."""
        return self.seconds / self.measured - 1


def why_not(table: Table) -> str | None:
    """Return why a table is not predicted, or ``None`` if it is."""
    if not table.is_judge:
        return str(table.facts["problem"])
    if table.facts.get("sharp"):
        return "in-network reduction (SHARP) is not modeled"
    if table.servers > 1 and _cards(table) is None:
        return "cards unknown"
    return None


def predictions(tables: Iterable[Table]) -> list[Prediction]:
    """Predict every row of the tables that :func:`why_not` does not exclude."""
    return [found for table in tables if why_not(table) is None for found in predicted(table)]


def predicted(table: Table) -> list[Prediction]:
    """Predict the rows of one table."""
    workers = table.servers * table.gpus
    planner = AlgorithmSelector(machine(table).network(workers), (1, workers), collectives_named(profile(table)))
    op, group = OPERATIONS.get(table.operation, table.operation), tuple(range(workers))
    found = []
    for row in table.rows[1 if table.facts.get("latency_from") == table.name else 0 :]:
        if (row.out_of_place.seconds or 1.0) < LAUNCHING * table.facts.get("launch_us", 0) * 1e-6:
            continue
        (plan,) = planner.select_plans("workers", op, row.size_bytes)
        seconds = planner.uncontended_seconds(group, op, row.size_bytes, 0, plan)
        measured = row.size_bytes * BUS_FACTOR[table.operation](workers) / row.out_of_place.bus_bytes_s
        found.append(Prediction(table, row, seconds, row.out_of_place.seconds or measured))
    return found


def machine(table: Table) -> RailOptimised:
    """Build the topology of a run, with only the NICs that its GPUs use."""
    cards, gbit_s = _cards(table) or (table.gpus, 400.0)
    # Unused GPUs leave their NICs idle. Several NICs on one GPU are modeled as one with their total rate.
    used = max(1.0, cards * table.gpus / table.server_gpus)
    own = min(int(used), table.gpus)
    return RailOptimised(
        bandwidth=min(gbit_s * used / own / 8, PCIE[_gpu(table)]) * 8e9,
        latency=table.facts["latency_us"] / 2e6 if "latency_us" in table.facts else LATENCY,
        server_size=table.gpus,
        cards=own,
        server_bandwidth=NVLINK[_gpu(table)] * 8e9,
    )


def profile(table: Table) -> str:
    """Return the ``nccl`` profile for the machine's hardware and any forced settings."""
    known = {key: table.facts[key] for key in ("cpu", "algorithm", "protocol", "nvls") if key in table.facts}
    settings = {"gpu": KIND[_gpu(table)], **known}
    return f"nccl({','.join(f'{key}={str(value).lower()}' for key, value in settings.items())})"


def _gpu(table: Table) -> str:
    return str(table.facts["gpu"]).split()[0]


def _cards(table: Table) -> tuple[int, float] | None:
    """Return the count and rate (Gbit/s) of a server's NICs, if stated or inferred."""
    known = {**table.facts.get("likely", {}), **table.facts}
    return (known["cards"], known["card_gbit_s"]) if "cards" in known else None
