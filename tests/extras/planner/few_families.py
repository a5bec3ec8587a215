"""Rankings with few rows, which are cheap enough for tests."""

from simdist._src.extras.planner import ranking
from simdist._src.extras.planner.families import FAMILIES, ModelShape

BY_LABEL = {family.label: family for family in FAMILIES}


def keep_families(monkeypatch, *labels, pipeline=False):
    """Limit rankings to AdamW and the families with these labels, besides one site and the user's method."""
    monkeypatch.setattr(ranking, "FAMILIES", tuple(BY_LABEL[label] for label in ("AdamW", *labels)))
    if not pipeline:
        monkeypatch.setattr(ranking, "describe_pipeline", lambda _: {})


def build_method(family, width):
    """Return the overrides of a family's third setting, which is encoded but has a short interval, or else its last."""
    return family.settings[:3][-1].build_overrides(ModelShape(width))
