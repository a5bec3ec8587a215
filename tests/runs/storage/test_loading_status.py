"""The status line that is shown while a model loads."""

import pytest

from simdist._src.runs.progress import LOADING, show_loading


@pytest.mark.parametrize(("terminal", "visible"), [(True, True), (True, False), (False, True)])
def test_status_appears_only_on_a_terminal(terminal, visible, monkeypatch, capsys):
    monkeypatch.setenv("TTY_COMPATIBLE", str(int(terminal)))
    monkeypatch.setenv("TERM", "xterm")
    with show_loading(visible):
        assert (LOADING in capsys.readouterr().err) == (terminal and visible)
