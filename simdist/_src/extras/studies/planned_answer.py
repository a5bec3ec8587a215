"""The question that the folder of a planned study asks: which method is fastest on the plan's model and cluster."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.base.files.folder_format import RUNGS_FOLDER
from simdist._src.base.files.import_trust import UntrustedCodeError, block_scenario_imports
from simdist._src.reports.compare.planned_studies import StudyPlan, read_plan_file
from simdist._src.runs.code_hash import find_references
from simdist._src.runs.site_options import SiteOptions

if TYPE_CHECKING:
    from simdist._src.runs.scenario import Scenario
    from simdist._src.runs.sites import SiteLayout


def find_study_plan(paths: Sequence[Path]) -> StudyPlan | None:
    """Return the plan of a study that has a cluster, if ``paths`` are its folder, its ``runs``, or several of those."""
    folders = {Path(os.path.abspath(path)) for path in paths}
    if len(folders) > 1:
        folders = {folder.parent for folder in folders}
    folder, *others = {folder.parent if folder.name == "runs" else folder for folder in folders}
    # The file that `plan --study` wrote may lie beside unrelated runs.
    has_results = (folder / "runs" / "sweep.yaml").is_file() or (folder / RUNGS_FOLDER).is_dir()
    planned = read_plan_file(folder / "study.yaml") if has_results and not others else None
    return planned if planned and planned.cluster else None


def build_planned_cluster(
    planned: StudyPlan, changes: Mapping[str, Any], layout: SiteLayout, trusted: bool
) -> Scenario:
    """Return a plan's model and cluster with the user's ``changes``, on the sites of ``layout``.

    Raises:
        InputError: if they are invalid, or name code or a download and are not ``trusted``. A folder is only data.
    """
    from simdist._src.runs.scenario import Scenario  # loads torch

    cluster = planned.cluster or {}
    workload = cluster.get("workload")
    names_model = isinstance(workload, Mapping) and workload.get("model")
    if not trusted and (names_model or find_references({"cluster": cluster, "given": planned.given})):
        raise UntrustedCodeError(
            f"got a study whose plan loads a model or code ({shlex.join(planned.options) or 'scaled_from.cluster'}); "
            "expected --trust (in Python, trust=True): review its study.yaml, and add the flag if you trust it"
        )
    sites = SiteOptions(layout.sites, layout.gpus_per_site, layout.link, layout.specs)
    with nullcontext() if trusted else block_scenario_imports(changes):
        return sites.place(Scenario.from_dict(cluster), changes)
