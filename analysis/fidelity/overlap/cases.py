"""The methods, schedules and links on which ``simdist.optim`` is measured against the dataflow policy."""

from __future__ import annotations

from typing import Any, NamedTuple

from analysis.fidelity.training.model import WIDTH

HOSTS = 2
#: Sequences per host and step, with which the backward pass takes about as long as the transfer at 50 Mbit/s.
BATCH = 96
#: Jumbo frames, because the hosts have no CPU core to spare for the test bed's packets.
MTU = 9000
#: The largest absolute relative error of a step time.
TARGET = 0.15
#: One bucket overlaps nothing. Six give each block and the root their own.
BUCKETS = (1, 6)
#: A script cannot tell that this parameter is a table.
ROLES = {"position": "embedding"}
#: Each method's scenario sections.
METHODS: dict[str, dict[str, Any]] = {
    "Orth-Dion": {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": WIDTH // 4}},
    "PowerSGD": {
        "optimizer": {"name": "adamw", "lr": 1e-3},
        "compression": {"replicas": {"name": "powersgd", "rank": WIDTH // 4}},
    },
}


class Link(NamedTuple):
    """The rate of each host's link in bit/s, and the one-way delay between the hosts in seconds."""

    rate: float
    delay: float = 0.0


LINKS = (Link(25e6), Link(50e6), Link(100e6), Link(50e6, 0.02))
#: The optimizer's compute time is measured on this link, which is in no case.
PROFILED_LINK = Link(2e9)
