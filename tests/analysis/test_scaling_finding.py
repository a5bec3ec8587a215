"""The page on sites and shards quotes the stored results, and the current code reproduces their times."""

import re

import pandas as pd
import pytest

from analysis.findings.scaling import outcomes, real_size, train
from tests.pages.blocks import ROOT

NETWORKS = (("20us", 10), ("20us", 1000), ("20us", 100_000), ("30ms", 10))


@pytest.mark.slow
def test_the_page_quotes_the_stored_leads():
    leads = outcomes.average_leads(outcomes.measure_leads(*outcomes.read_tables(outcomes.HERE)))
    page = (ROOT / "docs/findings/scaling.md").read_text()
    rows = re.findall(r"^\| (\d+) × (\d+) \|(.*)", page, re.MULTILINE)
    assert rows
    for sites, shards, cells in rows:
        own = leads.loc[[(*network, int(sites), int(shards)) for network in NETWORKS], ["AdamW", "Muon", "MuLoCo"]]
        assert re.findall(r"[\d.]+", cells) == [f"{lead:.2f}" for lead in own.to_numpy().flat]
    assert f"at most {leads.Muon.max():.2f}" in page
    assert leads.MuLoCo.max() < 1


def test_the_page_quotes_the_stored_plans():
    ratios = outcomes.compare_steps(pd.read_csv(outcomes.HERE / "real_size.csv").query("not tf32"))
    page = (ROOT / "docs/findings/scaling.md").read_text()
    rows = re.findall(r"^\| (\d+) \|(.*)", page, re.MULTILINE)
    assert rows
    for gpus, cells in rows:
        links = [(latency, rate) for rate in real_size.BANDWIDTHS for latency in ("20us", "30ms")]
        own = ratios.loc[[(*link, int(gpus) // 8, 8) for link in links], ["AdamW", "Muon", "MuLoCo"]]
        assert re.findall(r"[\d.]+", cells) == [f"{ratio:.2f}" for ratio in own.to_numpy().flat]


@pytest.mark.slow
def test_stored_step_times_are_current(tmp_path):
    stored = outcomes.read_tables(outcomes.HERE)[1].query("form == 'gram' and sites == 2 and shards == 8")
    rows = train.measure_steps(train.build_scenario(train.HERE, "Orth-Dion", 2, 8), tmp_path / "run")
    assert [row["seconds"] for row in rows] == pytest.approx([*stored.seconds], rel=1e-5)
