"""The servers and GPUs of an nccl-tests run, from its list of ranks.

Servers may print the same name, so a repeated device number starts another server. If all ranks of a name have one
device number, a repeated bus address does.
"""

from __future__ import annotations

import re
from collections import Counter

from simdist.errors import InputError

RANK = re.compile(
    r"# +Rank +(?P<rank>\d{1,9})(?: +Group +(?P<group>\d+))?(?: +Pid +\d+)? +on (?P<host>.{0,255}?) "
    r"device +(?P<device>\d+) +\[(?P<bus>[^\s\]]*)\] *(?P<name>.*)"
)


def parse_ranks(text: str, where: str, notes: list[str]) -> tuple[int, int, str]:
    """Return the number of servers, the GPUs per server and the GPU's name.

    Raises:
        InputError: unless the text lists all ranks of one group, with equally many on each server.
    """
    ranks = list(RANK.finditer(text))
    numbers = sorted(int(rank["rank"]) for rank in ranks)
    if not ranks:
        got, expected = "no list of ranks", "the complete output, including the lines under '# Using devices'"
    elif len({rank["group"] for rank in ranks}) > 1:
        got, expected = "several groups of ranks", "a run without NCCL_TESTS_SPLIT"
    elif len(set(numbers)) < len(numbers):
        got, expected = "rank 0 more than once, so the processes ran separately", "nccl-tests built with MPI=1"
    elif numbers != list(range(len(numbers))):
        got, expected = f"only {len(numbers)} of the ranks 0 to {numbers[-1]}", "all lines under '# Using devices'"
    elif len(numbers) == 1:
        got, expected = "a run on one GPU, which sends nothing", "-g 2 or more, or several ranks of a build with MPI=1"
    elif len(set(sizes := _count_gpus(ranks, where, notes))) > 1:
        got, expected = f"servers with {sorted(set(sizes))} GPUs", "the same number of GPUs on each"
    else:
        return len(sizes), sizes[0], ranks[0]["name"].strip()
    raise InputError(f"{where}: got {got}; expected {expected}")


def _count_gpus(ranks: list[re.Match[str]], where: str, notes: list[str]) -> list[int]:
    """Return the GPUs of each server. Ranks cannot share a GPU, so one that occurs again is in another server."""
    hosts: dict[str, list[re.Match[str]]] = {}
    for rank in ranks:
        hosts.setdefault(rank["host"].strip(), []).append(rank)
    sizes: list[int] = []
    for host, own in hosts.items():
        gpus = Counter(rank["device"] for rank in own)
        if len(gpus) == 1 < len(own):  # Each process may see only its own GPU.
            gpus = Counter(rank["bus"] for rank in own)
            if list(gpus) == ["0x00"]:  # Older versions print this for every GPU of some virtual machines.
                gpus = Counter(rank["rank"] for rank in own)
            if len(gpus) == len(ranks):
                notes.append(
                    f"{where}: all ranks have the same host name and device number, and count as one server. If they "
                    "ran on several, edit the names under '# Using devices'"
                )
        servers = Counter(server for count in gpus.values() for server in range(count))
        if len(servers) > 1:
            notes.append(f"{where}: {host!r} lists a GPU more than once, so {len(servers)} servers have the same name")
        sizes += servers.values()
    return sizes
