"""Shortcuts for tests that ask for several outputs of the same runs."""

from unittest import mock

from simdist._src.extras.planner import one_site_run
from simdist._src.frontend.commands import report_command as command


def share_one_site_plans(monkeypatch):
    """Plan each distinct scenario on one site once, instead of for every comparison."""
    record_one_site = one_site_run.record_one_site
    plans = {}

    def plan_once(scenario):
        if (key := repr(scenario.to_dict())) not in plans:
            plans[key] = record_one_site(scenario)
        return plans[key]

    monkeypatch.setattr(one_site_run, "record_one_site", plan_once)


def print_latex(paths, **options):
    """Print a report's LaTeX without writing its page and figures again."""
    with mock.patch.object(command, "write_report"):
        command.report_command(paths, None, latex=True, **options)
