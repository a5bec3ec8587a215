"""The entries of ``environment.json`` and ``summary.json`` that earlier formats lack or store differently."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist.files.folder_format import FORMAT_KEY, FORMAT_VERSION
from simdist.storage.migration.settings import upgrade_former_sections

#: The format in which a run was started, if that is an earlier one. Resuming stores the run in the current format.
FIRST_FORMAT_KEY = "first_format_version"
#: The releases that stored no timing revision, although they had the model of revision 2.
_SECOND_TIMING_MODEL = "0.9."


def upgrade_environment(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the valid contents of an ``environment.json`` with the versions of its format and its numerics."""
    # Formats 1 and 2 stored neither version, and had the numerics revision of the same number.
    version = stored.get(FORMAT_KEY, 2 if "scenario_sha256" in stored else 1)
    environment = {FORMAT_KEY: version, "numerics_revision": version, **upgrade_mesh_changes(stored)}
    if version >= FORMAT_VERSION:
        return environment
    environment.setdefault(FIRST_FORMAT_KEY, version)
    if "own_code" in stored:
        environment["own_code"] = _add_file_keys(stored["own_code"])
    if "hashes" in (dependencies := stored.get("dependencies", {})):
        environment["dependencies"] = {**dependencies, "hashes": _add_file_keys(dependencies["hashes"])}
    return environment


def _add_file_keys(hashes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hashes of a user's code, with those stored under ``module:Name`` also under ``FILE.py:Name``.

    >>> _add_file_keys({"lib.mine:A": 1, "other.py:B": 2})
    {'mine.py:A': 1, 'lib.mine:A': 1, 'other.py:B': 2}
    """
    by_module = {key: value for key, value in hashes.items() if ".py:" not in key}
    return {key.rpartition(".")[2].replace(":", ".py:"): value for key, value in by_module.items()} | dict(hashes)


def upgrade_mesh_changes(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a valid ``environment.json`` or ``summary.json`` with the run's former meshes in current keys."""
    if "mesh_changes" not in stored or stored.get(FORMAT_KEY) == FORMAT_VERSION:
        return dict(stored)
    changes = [{**one, "sections": upgrade_former_sections(one["sections"])} for one in stored["mesh_changes"]]
    return {**stored, "mesh_changes": changes}


def infer_timing_revision(environment: Mapping[str, Any], stored: Mapping[str, Any]) -> int:
    """Return the revision of the timing model that gave a run of format 1 to 7 its times.

    Args:
        stored: the contents of its ``scenario.yaml`` before any upgrade.
    """
    last_start = [environment, *environment.get("resumed", [])][-1]
    is_latest = str(last_start.get("versions", {}).get("simdist")).startswith(_SECOND_TIMING_MODEL)
    has_former_model = stored.get("compute", {}).get("fit") != 4 or stored.get("network", {}).get("ideal_owners")
    return 2 if is_latest and not has_former_model else 1
