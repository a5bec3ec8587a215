"""The search for the folders that a launch protects."""

from simdist._src.extras.launcher.file_protection.file_survey import _find_existing


def test_a_missing_relative_path_leads_to_the_working_directory(tmp_path, monkeypatch):
    """``expanduser`` returns "~" for a user without a home."""
    monkeypatch.chdir(tmp_path)
    assert _find_existing("~") == _find_existing(str(tmp_path / "new/folder")) == str(tmp_path)
