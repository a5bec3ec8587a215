"""Assignment of the training data to a run's workers: its order, its division, who holds what, and resuming."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.models.partition import Partition
from simdist._src.models.workload import Task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

SHARDS_KEY = "workload.partition.shards"


def _get_partition(scenario: Scenario) -> Partition | None:
    partition = getattr(scenario.workload, "partition", None)
    return partition if isinstance(partition, Partition) else None


def _count_shards(partition: Partition, scenario: Scenario) -> int:
    mesh, schedule = scenario.mesh.shape, scenario.schedule
    # With a server, one shard is one client, so do not split it among workers.
    workers = 1 if schedule.server_replicas else mesh.shards
    return partition.count_shards(schedule.count_data_holders(mesh.replicas), workers)


def assign_data(scenario: Scenario, task: Task) -> None:
    """Apply ``workload.sampling`` and ``workload.partition`` to the task, for the scenario's training workers.

    Raises:
        InputError: If the data cannot be fetched, or divided in this way.
    """
    partition, mesh = _get_partition(scenario), scenario.mesh.shape
    workers = range(scenario.schedule.server_replicas * mesh.shards, mesh.per_stage.workers)
    if not workers:  # the schedule rejects a mesh of servers only
        return
    if (sampler := task.sampler) is not None:
        slots = range(workers.start * scenario.accumulate, workers.stop * scenario.accumulate)
        sampler.start_run(slots, scenario.steps, getattr(scenario.workload, "sampling", "replacement"))
    if partition is None:
        return
    count = _count_shards(partition, scenario)
    shuffles = sampler is not None and sampler.shuffles
    task.data_shards = replace(task.split_data(partition, count), workers=workers, shuffles=shuffles)
    task.notes += task.data_shards.notes
    if count == 1:
        task.notes += (f"workload.partition: one data shard holds all the data; add replicas, or set {SHARDS_KEY}",)
    elif scenario.schedule.count_data_holders(mesh.replicas) == 1 and partition.shards is None:
        task.notes += (
            (
                f"workload.partition: the mesh has one training replica, so each of its {count} workers holds a data "
                "shard; their gradients are averaged in every step"
            ),
        )


def describe_partition(scenario: Scenario, task: Task) -> dict[str, Any]:
    """Return the ``data_partition`` entry of ``environment.json``, or no entry if the data is not partitioned."""
    partition = _get_partition(scenario)
    if partition is None or task.data_shards is None:
        return {}
    seed = scenario.seed if partition.seed is None else partition.seed
    return {"data_partition": {"name": partition.name, "seed": seed, **task.data_shards.describe()}}


def keep_shard_count(scenario: Scenario, environment: Mapping[str, Any]) -> Scenario:
    """Return the scenario with the recorded number of data shards, so that another mesh draws the same batches."""
    partition, recorded = _get_partition(scenario), environment.get("data_partition")
    if partition is None or recorded is None or _count_shards(partition, scenario) == len(recorded["shards"]):
        return scenario
    if partition.shards is not None:
        raise InputError(
            f"{SHARDS_KEY}: got {partition.shards} for a run that started with {len(recorded['shards'])} data shards; "
            "expected the same number, or a new run"
        )
    return override(scenario, {SHARDS_KEY: len(recorded["shards"])})


def update_partition_record(entry: Mapping[str, Any], environment: Mapping[str, Any]) -> dict[str, Any]:
    """Return the environment of a resumed run with the workers that now hold each shard.

    Args:
        entry: the resumed run's result of :func:`describe_partition`.

    Raises:
        InputError: If the same settings now divide the data differently.
    """
    before, now = environment.get("data_partition"), entry.get("data_partition")
    if before and now and before["seed"] == now["seed"] and before["sha256"] != now["sha256"]:
        raise InputError(
            "workload.partition: got other data shards than when the run started; expected the same partition "
            "settings, labels and file names, or a new run"
        )
    return {**environment, **entry}
