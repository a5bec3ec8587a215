"""Settings that the docs, the gallery and the package present as measured are those in their study's files."""

import re

import pytest

import simdist
from analysis.findings import recompute
from simdist._src.runs.scenario.overrides import override
from tests.pages.blocks import PAGES, ROOT
from tests.pages.measured_settings import (
    CLAIMS,
    NOT_MEASURED,
    apply_recipe_snippet,
    build_best_recipe,
    find_best_recipe,
    read_recipe_runs,
)

#: These sections do not affect the losses. All others are compared, including any that a scenario gains.
NOT_TRAINING = ("name", "label", "engine", "network", "compute", "overlap", "evaluation", "diagnostics", "checkpoint")
#: A path to the findings' pages or to their studies' files.
CITATION = re.compile(r"\bfindings(/|\.md)")
SETTINGS_BLOCK = re.compile(r"(?m)^```(python|yaml)$|--set\b")


def flatten(value, key=""):
    if not isinstance(value, dict):
        return {key: value}
    return {path: leaf for name, x in value.items() for path, leaf in flatten(x, f"{key}.{name}".lstrip(".")).items()}


def is_within(key, sections):
    return any(f"{key}.".startswith(f"{section}.") for section in sections)


def find_differences(presented, measured):
    """Return both values of each resolved training setting on which two scenarios differ."""
    first = flatten(presented.to_dict())
    second = flatten(measured.to_dict())
    pairs = {key: (first.get(key), second.get(key)) for key in first | second if not is_within(key, NOT_TRAINING)}
    if first["optimizer.name"] == "orth_dion":  # its form only abbreviates other settings
        pairs.pop("optimizer.form", None)
    return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}


def find_citing_sections(text):
    """Return the headings of a page's sections that have both settings to copy and a link to a study."""
    parts = ["", *re.split(r"(?m)^## (.*)", text)]
    sections = zip(parts[::2], parts[1::2], strict=True)
    return [heading for heading, body in sections if CITATION.search(body) and SETTINGS_BLOCK.search(body)]


@pytest.mark.slow
@pytest.mark.parametrize("claim", CLAIMS, ids=lambda claim: f"{claim.place}-{claim.method}")
def test_presented_settings_are_the_measured_ones(claim):
    measured = claim.measured()
    differences = find_differences(claim.presented(measured), measured)
    assert {key: pair for key, pair in differences.items() if not is_within(key, claim.exceptions)} == {}
    assert [one for one in claim.exceptions if not any(is_within(key, [one]) for key in differences)] == []


def test_omitted_and_added_settings_are_differences():
    measured = build_best_recipe()
    optimizer = {key: x for key, x in measured.to_dict()["optimizer"].items() if key != "auxiliary"}
    changed = measured.to_dict() | {"optimizer": optimizer, "clip_grad_norm": 1.0, "engine": {"name": "inline"}}
    differences = find_differences(simdist.Scenario.from_dict(changed), measured)
    assert differences == {"optimizer.auxiliary.lr": (None, 0.005), "clip_grad_norm": (1.0, None)}


def test_citing_sections_are_recognized():
    link = "[best](findings/slow_links.md)\n"
    text = f"{link}```python\n```\n## Link\n{link}## Block\n```yaml\n```\n## Command\n{link}`--set optimizer.lr=1`"
    assert find_citing_sections(text) == ["", "Command"]


@pytest.mark.slow
def test_every_place_that_cites_a_study_is_listed():
    sources = [*ROOT.glob("scenarios/**/*.py"), *ROOT.glob("simdist/**/*.py"), *ROOT.glob("simdist/**/*.txt")]
    places = {file.relative_to(ROOT).as_posix() for file in sources if CITATION.search(file.read_text("utf-8"))}
    for page in PAGES:
        places |= {f"{page}#{heading}" for heading in find_citing_sections((ROOT / page).read_text("utf-8"))}
    assert places - {claim.place for claim in CLAIMS} - NOT_MEASURED.keys() == set(), "add it to measured_settings.py"


def read_table(page, header):
    """Return the cells of the rows of a page's table, given the start of its header."""
    lines = (ROOT / page).read_text("utf-8").partition(f"\n{header}")[2].partition("\n\n")[0].splitlines()
    assert len(lines) > 2
    return [[cell.strip(" *") for cell in line.strip("|").split("|")] for line in lines[2:]]


def test_each_rank_in_the_findings_has_its_own_loss():
    means = recompute.final("ranks").mean().to_dict()
    means |= {f"{method}, rank d/4": loss for method, loss in recompute.final("small").mean().items()}
    for method, *cells in read_table("docs/findings/orth_dion.md", "| method | rank d/8 | d/4 | d/2 | d |"):
        labels = [f"{method}, rank {rank}" for rank in ("d/8", "d/4", "d/2", "d")]
        expected = [f"{means[label]:.3f}" if label in means else "not run" for label in labels]
        assert [cell.partition(" ±")[0] for cell in cells] == expected


@pytest.mark.slow
@pytest.mark.cover(0)
def test_recipe_snippet_trains_as_in_the_study(tmp_path):
    runs = read_recipe_runs()
    stored = runs[(runs.method == find_best_recipe()) & (runs.seed == 0)].sort_values("steps").iloc[0]
    measured = build_best_recipe()
    scenario = override(apply_recipe_snippet(measured), {"steps": int(stored.steps), "engine": measured.engine})
    run = simdist.run(scenario, tmp_path / "run", progress=False)
    # Another processor rounds differently, which moves the loss about as much as another seed does.
    assert run.summary["final_val_loss"] == pytest.approx(stored.val_loss, abs=0.05)
    # The touched rows follow the text, which is the source of the installed torch, so the study's start is run again.
    start = simdist.run(override(measured, {"steps": 25}), tmp_path / "start", progress=False)
    assert run.steps.sent_bytes_total[24] == start.steps.sent_bytes_total[24]
