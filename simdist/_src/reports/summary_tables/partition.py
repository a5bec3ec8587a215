"""The table of who holds what under ``workload.partition``."""

from __future__ import annotations

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.summary_tables.base import Cell, Table
from simdist._src.runs.storage.labels import join_words
from simdist._src.runs.storage.schemas import DataPartition, DataShard
from simdist._src.runs.storage.stored_mesh import has_pipeline

#: Number of labels or sources that a row names at most.
_MAX_NAMED = 5


def collect_partitions(comparison: Comparison) -> dict[str, DataPartition]:
    """Return the distinct partitions of the methods' first runs, each under the names of the methods that use it."""
    found: dict[str, tuple[DataPartition, list[str]]] = {}
    for label, run in comparison.first_runs.items():
        if (recorded := run.environment.get("data_partition")) is not None:
            partition = DataPartition.model_validate(recorded)
            found.setdefault(partition.model_dump_json(), (partition, []))[1].append(label)
    return {join_words(labels): partition for partition, labels in found.values()}


def partition_table(comparison: Comparison) -> Table:
    """Return a table with one row per data shard; it is empty if no run partitions its data."""
    rows: list[list[Cell | str]] = []
    for methods, partition in collect_partitions(comparison).items():
        total = sum(shard.size for shard in partition.shards) or 1
        for index, shard in enumerate(partition.shards):
            workers = "–".join(map(str, dict.fromkeys((shard.first_worker, shard.last_worker))))
            size = Cell(f"{shard.size:,} {partition.unit}", shard.size)
            share = Cell(f"{shard.size / total:.1%}", shard.size / total)
            rows.append([methods, Cell(str(index), index), workers, size, share, _describe_groups(partition, shard)])
    header = ["method", "data shard", "workers", "size", "share of the data", "main labels or sources"]
    note = "first seed of each method" if comparison.seeds > 1 else ""
    if has_pipeline(comparison.shown_runs):
        note = "; ".join(filter(None, [note, "workers are numbered within a stage, and all stages see the same data"]))
    return Table("partition", "Who holds what: the data shards", header, rows, note)


def _describe_groups(partition: DataPartition, shard: DataShard) -> str:
    ranked = sorted(zip(shard.shares, partition.groups, strict=False), key=lambda pair: -pair[0])
    parts = [f"{name} ({share:.1%})" for share, name in ranked[:_MAX_NAMED] if share > 0]
    return f"{partition.by}: {', '.join(parts)}" if parts else "–"
