"""A reader for the output of NVIDIA's nccl-tests: tables and JSON (``-J``).

The columns have changed several times, launchers add prefixes, and NCCL's log can interrupt a row. A row is therefore
recognized by its content: size, count and type, followed by a time and a bandwidth that agree with the size.
"""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.files.log_reader import separate_processes, split_json
from simdist._src.clock.communication.algorithms import OPS
from simdist._src.runs.storage.grouping import group_by

_ELEMENT_BYTES = {
    **dict.fromkeys(("int8", "uint8", "char", "f8e4m3", "f8e5m2", "fp8_e4m3", "fp8_e5m2"), 1),
    **dict.fromkeys(("half", "bfloat16"), 2),
    **dict.fromkeys(("int32", "uint32", "int", "float"), 4),
    **dict.fromkeys(("int64", "uint64", "double"), 8),
}
_START = re.compile(r"nThread \d+ nGpus \d+(?: minBytes \d+ maxBytes (\d{1,19}))?")
_JSON = re.compile(r'"(?:nccl_version|alg_bw|minimum_bytes|average_bus_bandwidi?th)"\s*:|_perf(?:_mpi)?"\s*[,\]]')
_RANK = re.compile(
    r"# +Rank +(?P<rank>\d{1,9})(?: +Group +(?P<group>\d+))?(?: +Pid +\d+)? +on (?P<host>.{0,255}?) "
    r"device +(?P<device>\d+) +\[(?P<bus>[^\s\]]*)\] *(?P<name>.*)"
)
_REDUCTION = "sum|prod|max|min|avg|mulsum"
_ROW = re.compile(
    rf"(?<![\w.])(\d{{1,19}})[ \t]+(\d{{1,19}})[ \t]+({'|'.join(_ELEMENT_BYTES)})"
    rf"(?:[ \t]+(?:({_REDUCTION})|none)|(?=\s+-?\d))"
)
_ROOT = re.compile(r"[ \t]+\d(?!\d*: )")
_END = re.compile(r"Out of bounds values *: *\d+ *(\w*)|Avg bus bandwidth")
_FAILURE = re.compile(r"(?:Test )?(?:NCCL|CUDA|Cuda) failure.{0,300}")
#: A line of NCCL's log, from the end of the host name.
_LOG_LINE = re.compile(r":\d+:\d+ \[-?\d+\] (?:\S+ ){0,2}NCCL [A-Z]+\b.*\n?")
_UNLISTED_HOST = re.compile(r"(?<![A-Za-z])(?:N/A|sum|float)?([A-Za-z][\w.-]*)\Z")
_LOG_TIME = re.compile(r"\[[\d:. -]{8,40}\] \Z")
_MPI_TAG = re.compile(r"\[[\w@.-]+,\d+\]<std\w+>:")
_NAME = re.compile(
    r"(?<![a-z])(reduce[_-]?scatter|all[_-]?reduce|all[_-]?gather|all[_-]?to[_-]?allv?|broadcast|sendrecv|hypercube"
    r"|(?:reduce|scatter|gather)(?=_perf))",
    re.IGNORECASE,
)
_TIME = re.compile(r"\d{1,12}(?:\.\d{1,12})?(?:e\+\d\d?)?")
_BANDWIDTH = re.compile(r"\d{1,12}\.\d{1,12}|\d{4,12}")
#: From this algorithm bandwidth in GB/s, two decimals give the time to 1%.
_MIN_ALGBW = 0.5
#: More GPUs per process indicate a damaged report.
_MAX_PROCESS_GPUS = 128


@dataclass(frozen=True)
class NcclTable:
    """One run of nccl-tests.

    Attributes:
        operation: simdist's name of the collective.
        servers, gpus: number of servers, and of GPUs on each.
        device: the GPU's name.
        seconds: out-of-place time by size in bytes, in increasing order; the median if a size was repeated.
    """

    operation: str
    servers: int
    gpus: int
    device: str
    seconds: dict[int, float]

    def __str__(self) -> str:
        return f"{self.operation} on {self.servers} x {self.gpus} GPUs"


class _Row(NamedTuple):
    size: int
    chunks: int  # size / (count x element size)
    reduces: bool
    rooted: bool
    seconds: float
    bus_factor: float  # bus bandwidth / algorithm bandwidth; NaN if too few digits are printed
    checked: tuple[bool, ...]  # whether results were checked, out of place and in place


def is_nccl_tests_output(text: str, *, alone: bool) -> bool:
    """Return whether a text contains nccl-tests output. An error counts only ``alone``, without another tool."""
    has_results = _START.search(text) or ("algbw" in text and "busbw" in text) or '"alg_bw"' in text
    return bool(has_results or (alone and (_FAILURE.search(text) or _JSON.search(text))))


def parse_nccl_tests(text: str, where: str, operation: str | None = None) -> tuple[list[NcclTable], list[str]]:
    """Return the tables in a text, and notes on those that were skipped.

    Args:
        where: the file's path, for messages. Its name may identify the collective.
        operation: the collective of tables that do not name theirs.

    Raises:
        InputError: if all runs failed, or one is cut off, or its GPUs or collective cannot be determined.
    """
    documents, text = split_json(text, _JSON, lambda value: {"config", "results"} <= value.keys(), where)
    text = _remove_log(_MPI_TAG.sub("", separate_processes(text, _START)))
    text += "".join(_format_json(document, where) for document in documents)
    starts = [match.start() for match in _START.finditer(text)] or [0]
    tables: list[NcclTable] = []
    notes: list[str] = []
    failures, before, all_ended = [], text[: starts[0]], text.count("Avg bus bandwidth") >= len(starts)
    for number, (start, end) in enumerate(zip(starts, [*starts[1:], len(text)], strict=True), 1):
        section, name = text[start:end], f"{where}, run {number}" if len(starts) > 1 else where
        if number < len(starts) and not _RANK.search(section) and not _FAILURE.search(section):
            continue  # Processes that were built without MPI each print a header.
        footer = _END.search(section)
        if not footer and (failure := _FAILURE.search(section)):
            failures.append(f"{name}: got a run that failed with {failure[0].strip()!r}")
            notes.append(f"{name}: skipped, because it failed with {failure[0].strip()!r}")
            before = section[failure.end() :]
            continue
        if all_ended and not footer:
            raise InputError(
                f"{where}: got the interleaved lines of separate runs; expected one run of a build with MPI=1, or a "
                "file or a label (srun -l) for each"
            )
        rows = _parse_rows(section[: footer.start()] if footer else section, name, notes)
        _check_complete(section, rows, name)
        servers, gpus, device = _parse_ranks(section, name, notes)
        stated = re.findall(r"Collective test starting: *(\S+)", before)
        if stated and (names := _find_names(stated[-1])):
            found = names[-1]
        else:
            hints = [*reversed(_find_names(before)), *_find_names(Path(where).name)]
            found = _infer_operation(rows, servers * gpus, operation, hints, name)
        before = section[footer.end() :] if footer else ""
        if found not in OPS:
            notes.append(f"{name}: skipped {found}, which is not one of {', '.join(OPS)}")
            continue
        if footer and footer[1] == "FAILED":
            notes.append(f"{name}: nccl-tests found wrong values in its results")
        by_size = group_by(rows, lambda row: row.size)
        seconds = {size: statistics.median(row.seconds for row in by_size[size]) for size in sorted(by_size)}
        tables.append(NcclTable(found, servers, gpus, device, seconds))
    if failures and not tables:
        raise InputError(f"{failures[0]}; expected a finished run")
    return tables, notes


def _remove_log(text: str) -> str:
    """Remove NCCL's log lines, which rejoins the lines that they interrupted."""
    hosts = {rank["host"].strip() for rank in _RANK.finditer(text)} - {""}
    lengths = sorted({len(host) for host in hosts}, reverse=True)
    *parts, last = _LOG_LINE.split(text)
    for index, part in enumerate(parts):
        # Only the list of ranks shows where a row's number ends and a host name such as 3f2a begins.
        length = next((length for length in lengths if part[-length:] in hosts), 0)
        if not length and (host := _UNLISTED_HOST.search(part[-100:])):
            length = len(host[1])
        parts[index] = _LOG_TIME.sub("", part[:-length]) if length else f"{part}\n"
    return "".join([*parts, last])


def _format_json(document: dict[str, Any], where: str) -> str:
    """Return the table that nccl-tests prints beside a JSON report."""
    try:
        config, ranks = document["config"], {}
        for gpu in config.get("devices") or document["devices"]:
            # The report lists only the first GPU of each process.
            count = config.get("nthreads", 1) * config.get("ngpus", 1)
            if not 0 < count <= _MAX_PROCESS_GPUS:
                raise ValueError(f"{count} GPUs per process")
            for offset in range(count - gpu["rank"] % count):
                ranks[gpu["rank"] + offset] = (
                    f"Group {gpu.get('group', 0)} on {gpu['hostname']} device {gpu['device'] + offset} "
                    f"[{gpu['device_hex']}] {gpu['device_info']}"
                )
        program = Path((document.get("args") or ["unknown"])[0]).name
        lines = ["", f"# Collective test starting: {program}", "# nThread 1 nGpus 1"]
        lines += [f"# Rank {rank} {rest}" for rank, rest in ranks.items()]
        for row in document["results"]:
            lines.append(" ".join(str(row.get(key, "")) for key in ("size", "count", "type", "redop", "root")))
            for placement in filter(None, (row.get("out_of_place"), row.get("in_place"))):
                algorithm, bus = float(placement["alg_bw"]), float(placement["bus_bw"])
                time = float(placement["time"]) if "time" in placement else algorithm and row["size"] / algorithm / 1e3
                lines[-1] += f" {time:f} {algorithm:f} {bus:f} {'N/A' if placement.get('nwrong') is None else 0}"
        if "out_of_bounds" not in document and any(errors := document.get("errors", [])):
            return "\n".join([*lines, f"NCCL failure {' '.join(errors)}\n"])
        wrong = document.get("out_of_bounds", {}).get("count")
        return "\n".join([*lines, f"# Out of bounds values : {'1 FAILED' if wrong else '0 OK'}\n"])
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise InputError(
            f"{where}: got a malformed nccl-tests report ({type(error).__name__}: {error}); expected unedited output"
        ) from error


def _parse_ranks(text: str, where: str, notes: list[str]) -> tuple[int, int, str]:
    """Return the number of servers, the GPUs per server and the GPU's name.

    Raises:
        InputError: unless the text lists all ranks of one group, with equally many on each server.
    """
    ranks = list(_RANK.finditer(text))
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
    """Return the GPUs of each server. Ranks cannot share a GPU, so one that occurs again is in another server.

    Servers may print the same name, so a repeated device number starts another server. If all ranks of a name have one
    device number, a repeated bus address does.
    """
    sizes: list[int] = []
    for host, host_ranks in group_by(ranks, lambda rank: rank["host"].strip()).items():
        gpus = Counter(rank["device"] for rank in host_ranks)
        if len(gpus) == 1 < len(host_ranks):  # Each process may see only its own GPU.
            gpus = Counter(rank["bus"] for rank in host_ranks)
            if list(gpus) == ["0x00"]:  # Older versions print this for every GPU of some virtual machines.
                gpus = Counter(rank["rank"] for rank in host_ranks)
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


def _parse_rows(text: str, where: str, notes: list[str]) -> list[_Row]:
    """Parse the rows that have a payload and a measurement."""
    if on_cpu := bool(re.search("cputime +algbw", text)):
        notes.append(f"{where}: with cputime, times follow from algbw, and rows below {_MIN_ALGBW} GB/s are not used")
    unit = 1e-3 if re.search(r"# +bytes +N +type", text) else 1e-6  # The first versions print milliseconds.
    starts, rows = list(_ROW.finditer(text)), []
    for start, end in zip(starts, [*(match.start() for match in starts[1:]), len(text)], strict=False):
        size, count, rest = int(start[1]), int(start[2]), text[start.end() : end]
        if size == 0 or count == 0:
            continue
        words, chunks = rest.split(), size / (count * _ELEMENT_BYTES[start[3]])
        if on_cpu:  # Nothing confirms the time, but the last column of a measurement has no decimals.
            found = [at for at in _find_measurements(words) if "." not in "".join(words[at + 3 : at + 4])]
        else:
            found = [at for at in _find_measurements(words) if _is_consistent(size, words[at : at + 3], unit)]
        if found:
            checked = tuple(not "".join(words[at + 3 : at + 4]).startswith("N/A") for at in found)
            time, algorithm, bus = map(float, words[found[0] : found[0] + 3])
            if on_cpu and algorithm < _MIN_ALGBW:
                continue
            seconds = size / algorithm / 1e9 if on_cpu else time * unit
            factor, rooted = bus / algorithm if algorithm >= 0.1 else math.nan, bool(found[0] and _ROOT.match(rest))
            rows.append(_Row(size, round(chunks), bool(start[4]), rooted, seconds, factor, checked))
        elif end < len(text) and chunks.is_integer() and len(_find_measurements(rest.partition("\n")[0].split())) > 1:
            raise InputError(
                f"{where}: got a row for {size} bytes without a time that matches its bandwidth; expected the "
                "unedited output of one run"
            )
        else:
            notes.append(f"{where}: skipped a line for {size} bytes, which has no time that matches its bandwidth")
    if on_cpu and starts and not rows:
        raise InputError(f"{where}: got cputime and no algbw of {_MIN_ALGBW} GB/s or more; expected a run without -C 1")
    return rows


def _find_measurements(words: list[str]) -> list[int]:
    """Return the indices at which three words have the form of a time and two bandwidths."""
    times = (at for at, word in enumerate(words[:-2]) if _TIME.fullmatch(word) and float(word))
    return [at for at in times if all(map(_BANDWIDTH.fullmatch, words[at + 1 : at + 3]))]


def _is_consistent(size: int, words: list[str], unit: float) -> bool:
    """Return whether the algorithm and bus bandwidths follow from the time."""
    time, algorithm, bus = words
    expected = size / (float(time) * unit) / 1e9
    rounding = 10.0 ** int(Decimal(time).as_tuple().exponent) / float(time)
    # The bus bandwidth is at most twice the algorithm bandwidth.
    agrees = abs(float(algorithm) - expected) <= 0.01 + expected * (0.01 + rounding)
    return agrees and float(bus) <= 2 * float(algorithm) + 0.02


def _check_complete(text: str, rows: list[_Row], where: str) -> None:
    start = _START.search(text)
    # The footer is optional if the largest size is there. Sizes are rounded down to whole chunks.
    reached = bool(rows and start and start[1] and rows[-1].size > 0.99 * int(start[1]))
    if not reached and not _END.search(text) and (start or rows):
        last = f"after the row for {rows[-1].size} bytes" if rows else "before its first row"
        raise InputError(
            f"{where}: got nccl-tests output that is cut off {last}; expected the complete output, up to "
            "'# Avg bus bandwidth'"
        )
    if not rows:
        raise InputError(f"{where}: got nccl-tests output without a row above 0 bytes; expected a table of sizes")


def _find_names(text: str) -> list[str]:
    """Return the collectives that a text mentions, by simdist's names where it has them."""
    known = {op.replace("_", ""): op for op in OPS}
    return [known.get(word, word) for word in (re.sub("[_-]", "", name.lower()) for name in _NAME.findall(text))]


def _infer_operation(rows: list[_Row], ranks: int, given: str | None, hints: list[str], where: str) -> str:
    """Identify the collective from the columns, using ``given`` and then ``hints`` where several print the same."""
    # Most rows decide, because another program's output may have damaged some.
    reduces, rooted, chunked, checked = statistics.mode(
        (row.reduces, row.rooted, row.chunks > 1, row.checked) for row in reversed(rows)
    )
    # All-to-all and sendrecv never check in-place results.
    no_in_place = checked[0] and not checked[-1]
    if rooted:
        candidates = ["reduce"] if reduces else ["gather", "scatter"] if chunked else ["broadcast"]
    elif reduces:
        candidates = ["reduce_scatter"] if chunked else ["sendrecv"] if no_in_place else ["all_reduce", "sendrecv"]
    else:
        candidates = ["all_to_all"] if no_in_place else ["all_gather", "all_to_all", "hypercube"]
    if hint := next((name for name in (given, *hints) if name in candidates), None):
        return hint
    # With checks turned off (-c 0), only the bus bandwidth still tells all-reduce from sendrecv.
    if candidates[0] == "all_reduce" and ranks > 2 and rows[-1].bus_factor < 1.1:
        return "sendrecv"
    if candidates[0] == "all_gather" and not checked[0]:
        raise InputError(
            f"{where}: got a table that could be from {' or '.join(candidates[:2])}; expected --operation NAME, or "
            "the collective in the file's name"
        )
    return candidates[0]
