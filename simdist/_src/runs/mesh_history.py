"""The meshes and timing settings of the earlier steps of a run that was resumed on another mesh.

Each step is timed and counted on the mesh that ran it. Network, compute and overlap settings that changed together with
the mesh, such as the size of a torus, keep their former values for the earlier steps. This module does not import
PyTorch.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.url_redaction import redact_data
from simdist._src.clock.communication.ledger import LedgerEntry
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.runs.resume_validation import TIMING_SECTIONS, is_mesh_key
from simdist._src.runs.scenario.dotted_keys import SECTION_SELECTORS
from simdist._src.runs.scenario.timing_config import Conditions, HasTimingConfig
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.config_diff import diff_configs
from simdist._src.runs.storage.schemas import MeshChange
from simdist._src.runs.timing_builders import build_link_traffic


class MeshTraffic(NamedTuple):
    """The transfers of consecutive steps on one mesh, as (ledger entry, number of rows)."""

    conditions: HasTimingConfig
    network: Network
    transfers: Sequence[tuple[LedgerEntry, int]]
    shared: SharedResults | None = None


def count_link_bytes(traffic: Sequence[MeshTraffic], steps: int, key: str = "bandwidth") -> float | None:
    """Return the mean bytes per step on the links whose rate is ``network.<key>``; None if there are no such links."""
    counts = [
        build_link_traffic(phase.conditions, phase.network, key, phase.shared).count_per_step(phase.transfers, steps)
        for phase in traffic
    ]
    known = [count for count in counts if count is not None]
    return sum(known) if known else None


def describe_mesh_change(
    was: Mapping[str, Any], now: Mapping[str, Any], step: int, notes: list[str]
) -> MeshChange | None:
    """Return the record of resuming after ``step`` with the scenario ``now``; None if mesh and batch are unchanged."""
    now = json.loads(json.dumps(redact_data(now)))  # in the form in which checkpoints store ``was``
    differences = diff_configs(was, now)
    if not any(map(is_mesh_key, differences)):
        return None
    former = {"mesh": was["mesh"]}
    for name in TIMING_SECTIONS:
        changed = {key: value for key, value in was[name].items() if value != now[name].get(key)}
        if changed:
            former[name] = was[name] if SECTION_SELECTORS[name][0] in changed else changed
    settings = {
        key: list(pair) for key, pair in differences.items() if is_mesh_key(key) or key.partition(".")[0] in former
    }
    return MeshChange(after_step=step, settings=settings, sections=former, notes=notes)


def list_former_conditions(
    changes: Sequence[MeshChange], latest: Mapping[str, Any], overridden: Collection[str] = ()
) -> list[Conditions]:
    """Return the mesh and timing settings of the steps before each of the ``changes``.

    Args:
        latest: the settings of the steps after the last change, as plain data.
        overridden: dotted keys whose value in ``latest`` applies to all steps.

    Raises:
        InputError: if the settings are invalid on a former mesh.
    """
    sections = {name: latest[name] for name in ("mesh", *TIMING_SECTIONS)}
    conditions = []
    for change in reversed(changes):
        for name in sections.keys() & change.sections.keys():
            sections[name] = _restore_section(name, change.sections[name], sections[name], latest[name], overridden)
        try:
            conditions.append(validate_settings(Conditions, sections))
        except InputError as error:
            raise InputError(f"the steps up to {change.after_step} ran on another mesh: {error}") from error
    return conditions[::-1]


def _restore_section(
    name: str, former: dict[str, Any], later: dict[str, Any], latest: dict[str, Any], overridden: Collection[str]
) -> dict[str, Any]:
    selector, shared = SECTION_SELECTORS.get(name, ("", frozenset()))
    keys = {key.split(".")[1] for key in overridden if key.startswith(f"{name}.")}
    if name in overridden:
        return latest
    if selector in keys:  # another implementation has other keys
        former = {key: value for key, value in former.items() if key in shared}
    former = {key: latest[key] if key in keys else value for key, value in former.items()}
    return former if selector in former else {**later, **former}
