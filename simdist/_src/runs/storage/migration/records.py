"""The entries of ``environment.json`` that earlier formats lack or store differently."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.base.files.folder_format import FORMAT_KEY

#: The format in which a run was started, if that is an earlier one. Resuming stores the run in the current format.
FIRST_FORMAT_KEY = "first_format_version"
#: The releases that stored no timing revision, although they had the model of revision 2.
_SECOND_TIMING_MODEL = "0.9."


def keep_first_format(environment: dict[str, Any]) -> None:
    """Note the format that a run was started in, which tells the defaults that it had."""
    environment.setdefault(FIRST_FORMAT_KEY, environment[FORMAT_KEY])


def key_hashes_by_file(environment: dict[str, Any]) -> None:
    """List the hashes of a user's code that are stored under ``module:Name`` also under ``FILE.py:Name``.

    >>> key_hashes_by_file(environment := {"own_code": {"lib.mine:A": 1, "other.py:B": 2}})
    >>> environment["own_code"]
    {'lib.mine:A': 1, 'other.py:B': 2, 'mine.py:A': 1}
    """
    for hashes in (environment.get("own_code", {}), environment.get("dependencies", {}).get("hashes", {})):
        for key in [key for key in hashes if ".py:" not in key]:
            hashes.setdefault(key.rpartition(".")[2].replace(":", ".py:"), hashes[key])


def infer_timing_revision(environment: Mapping[str, Any], stored: Mapping[str, Any]) -> int:
    """Return the revision of the timing model that gave a run of format 1 to 7 its times.

    Args:
        stored: the contents of its ``scenario.yaml`` before any upgrade.
    """
    last_start = [environment, *environment.get("resumed", [])][-1]
    is_latest = str(last_start.get("versions", {}).get("simdist")).startswith(_SECOND_TIMING_MODEL)
    has_former_model = stored.get("compute", {}).get("fit") != 4 or stored.get("network", {}).get("ideal_owners")
    return 2 if is_latest and not has_former_model else 1
