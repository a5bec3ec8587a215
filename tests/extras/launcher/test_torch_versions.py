"""Only tested versions of torch are accepted, unless the user opts in."""

from importlib import metadata

import pytest

from simdist._src.extras.launcher.torch_versions import check_torch_version, list_version_notes
from simdist.errors import InputError


@pytest.mark.parametrize("version", ["2.11.0", "2.13.0+cpu", "2.16.0a0+git1234"])
def test_a_supported_version_passes_without_a_note(monkeypatch, version):
    monkeypatch.setattr(metadata, "version", lambda name: version)
    check_torch_version()
    assert not list_version_notes(version)


@pytest.mark.parametrize("version", ["2.1.1", "2.10.0", "3.13.0"])
def test_another_version_needs_the_opt_in_and_keeps_its_note(monkeypatch, version):
    monkeypatch.setattr(metadata, "version", lambda name: version)
    monkeypatch.delenv("SIMDIST_ALLOW_UNTESTED_TORCH", raising=False)
    with pytest.raises(InputError, match=f"{version}.*SIMDIST_ALLOW_UNTESTED_TORCH=1"):
        check_torch_version()
    monkeypatch.setenv("SIMDIST_ALLOW_UNTESTED_TORCH", "1")
    check_torch_version()
    assert version in list_version_notes(version)[0]
