"""The settings under which workers can gather one FSDP unit at a time (see :mod:`.parallelism.streaming`)."""

from __future__ import annotations

from simdist._src.base.machine.limits import machine_memory
from simdist._src.runs.scenario.scenario import Scenario

#: Bytes of parameters below which streaming would save less than the noise in a process's memory.
MIN_STREAMED_BYTES = 2**25
#: By default, actors stream if whole models would take more than this share of a host's or a GPU's memory.
MAX_WHOLE_SHARE = 0.5
#: About the most that a process needs to train a whole module, in multiples of its parameters.
_WHOLE_COPIES = 10


def get_min_offloaded_bytes(scenario: Scenario) -> int:
    """Return the bytes of parameters from which a module is built in files, since it would stream on this machine."""
    if scenario.engine.streaming:
        return 0
    return max(MIN_STREAMED_BYTES, int(MAX_WHOLE_SHARE * machine_memory() / (_WHOLE_COPIES * scenario.workers)))


def find_streaming_obstacle(scenario: Scenario) -> str | None:
    """Return why the scenario's settings need whole parameters or gradients, or None if they do not."""
    accumulates_whole = scenario.accumulate > 1 and scenario.effective_accumulate_sync == "last"
    obstacles = {
        "engine.streaming is false": scenario.engine.streaming is False,
        "the mesh has one shard": scenario.mesh.shards == 1,
        f"mesh.sharding is {scenario.mesh.sharding}, which keeps all parameters": scenario.mesh.sharding != "full",
        "stacked workers share one pass (engine.name=ray with engine.block=inline streams)": scenario.engine.stacked,
        "the workers are not in lockstep": not scenario.lockstep,
        "privacy clips each example's whole gradient": scenario.privacy is not None,
        "micro-batches accumulate whole gradients (accumulate_sync=shards streams)": accumulates_whole,
    }
    return next((reason for reason, applies in obstacles.items() if applies), None)
