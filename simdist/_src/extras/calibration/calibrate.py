"""Calibration of network settings from files, each of which may hold the output of several tools."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.iperf3_reader import Transfer, is_iperf3_output, parse_iperf3
from simdist._src.base.files.size_limits import SizeLimit
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.settings.units import UNICODE_SPACES
from simdist._src.clock.communication.algorithms import OPS
from simdist._src.extras.calibration.iperf2_reader import is_iperf2_output, parse_iperf2
from simdist._src.extras.calibration.link_fit import fit_link
from simdist._src.extras.calibration.nccl_fit import fit_cluster
from simdist._src.extras.calibration.nccl_reader import NcclTable, is_nccl_tests_output, parse_nccl_tests
from simdist._src.extras.calibration.ping_reader import Ping, is_ping_output, parse_ping
from simdist._src.extras.calibration.result import Calibration, check_replaceable

_LOG_LIMIT = SizeLimit(128 * 10**6, "remove NCCL's debug lines, or record a shorter test")
_EXPECTED = "the output of iperf3, iperf 2, ping or nccl-tests"


def calibrate_files(
    files: Sequence[Path], known: Mapping[str, Any], operation: str | None = None, out: Path | None = None
) -> Calibration:
    """Fit network settings to the measurements in ``files``; see :func:`simdist.calibrate`."""
    if not files:
        raise InputError(f"got no files; expected {_EXPECTED}")
    if key := next((key for key in known if not key.startswith("network.") or key.count(".") > 1), None):
        raise InputError(f"got the setting {key}; expected keys of the form network.KEY, such as network.cards")
    if operation is not None and operation not in OPS:
        raise InputError(f"--operation: got {operation!r}; expected one of {', '.join(OPS)}")
    if out is not None:
        check_replaceable(out)
    transfers: list[Transfer] = []
    pings: list[Ping] = []
    tables: list[NcclTable] = []
    notes: list[str] = []
    for file in files:
        # Windows writes in the console's code page, in which numbers and punctuation are ASCII.
        text = read_text(file, "the file", "text file", _LOG_LIMIT, errors="replace")
        text = re.sub(f"[\t{UNICODE_SPACES}]", " ", text)  # as in output pasted from a web page or chat
        text = re.sub(r"\x1b\[[\d;?]*[A-Za-z]", "", text)  # terminal colors
        # A line such as "connect: ..." identifies a tool only in a file without the results of another.
        for alone in (False, True):
            is_iperf3, is_iperf2, is_ping, is_nccl = (
                detect(text, alone=alone)
                for detect in (is_iperf3_output, is_iperf2_output, is_ping_output, is_nccl_tests_output)
            )
            if is_iperf3 or is_iperf2 or is_ping or is_nccl:
                break
        else:
            raise InputError(f"{file}: got {_describe_unknown(text)}; expected {_EXPECTED}")
        for is_present, parse in ((is_iperf3, parse_iperf3), (is_iperf2, parse_iperf2)):
            if is_present:
                measured, skipped = parse(text, str(file))
                transfers += measured
                notes += skipped
        if is_ping:
            pings += parse_ping(text, str(file))
        if is_nccl:
            found, skipped = parse_nccl_tests(text, str(file), operation)
            tables += found
            notes += skipped
    if operation is not None and all(table.operation != operation for table in tables):
        raise InputError(f"--operation: got {operation!r}, but no table is from it; expected nccl-tests output of it")
    if not (transfers or pings or tables):
        raise InputError(f"got nothing to fit ({notes[0]}); expected a run of one of these collectives")
    parts = _fit(transfers, pings, tables, known)
    comparisons = tuple(comparison for part in parts for comparison in part.comparisons)
    notes += [note for part in parts for note in part.notes]
    result = Calibration(parts[-1].settings, comparisons, tuple(dict.fromkeys(notes)))
    if out is not None:
        result.write(out)
    return result


def _fit(
    transfers: Sequence[Transfer], pings: Sequence[Ping], tables: Sequence[NcclTable], known: Mapping[str, Any]
) -> list[Calibration]:
    """Fit the cluster, then the link. The last result holds all settings."""
    if not tables:
        return [fit_link(transfers, pings, known)]
    if not transfers and not pings:
        return [fit_cluster(tables, known)]
    if known.get("network.topology") != "sites":
        if any(table.servers > 1 for table in tables):
            raise InputError(
                "got both nccl-tests on several servers and iperf3 or ping, which would set the same link; expected "
                "only the nccl-tests output, or --set network.topology=sites if the others measured the link between "
                "sites"
            )
        known = {"network.cards": 1, **known}  # iperf3 measures a server's link, not a GPU's.
    cluster = fit_cluster(tables, known)
    return [cluster, fit_link(transfers, pings, cluster.settings)]


def _describe_unknown(text: str) -> str:
    if not text.strip():
        return "an empty file"
    return f"an unknown format that starts with {text.strip().splitlines()[0][:60]!r}"
