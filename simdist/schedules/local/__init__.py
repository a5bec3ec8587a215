"""Local-update schedules."""

from simdist._src.base.settings.registry import export_lazily

export_lazily(__name__)
