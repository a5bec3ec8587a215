"""Plan the synchronous methods of the studies on one site alone, and write each study's ``one_site.csv``.

Usage: ``python -m analysis.findings.one_site``

One site takes the whole global batch, so the losses are those of the study and nothing is trained.
"""

from __future__ import annotations

import pandas as pd

from analysis.findings.recompute import HERE
from scenarios import bandwidth_vs_convergence, token_budget_study
from simdist import StudySettings, Sweep
from simdist.runs.estimate.one_site_run import is_exact, plan_one_site
from simdist.scenario.overrides import override

if __name__ == "__main__":
    studies: dict[str, Sweep | StudySettings] = {
        "large": bandwidth_vs_convergence.sweep(),
        "token_budgets": token_budget_study.study(),
    }
    for study, sweep in studies.items():
        rows = []
        for method, changes in sweep.methods.items():
            if is_exact(scenario := override(sweep.base, changes)):
                alone = plan_one_site(scenario)
                rows.append(
                    {"method": method, "workers": alone.workers, "step_seconds": alone.seconds[-1] / scenario.steps}
                )
        pd.DataFrame(rows).to_csv(HERE / study / "one_site.csv", index=False, float_format="%.6g")
