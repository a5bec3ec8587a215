"""The bars of retiming and reports appear only where they are asked for, and leave forking possible."""

import io
import threading

import pytest

from simdist._src.base.machine.progress_bars import show_progress_bars, track


@pytest.fixture
def open_stderr(monkeypatch):
    def open_stderr(is_terminal):
        stream = io.StringIO()
        stream.isatty = lambda: is_terminal
        monkeypatch.setenv("TERM", "xterm")
        monkeypatch.setattr("sys.stderr", stream)
        return stream

    return open_stderr


def test_a_bar_advances_without_a_thread_and_only_within_the_block(open_stderr):
    stderr = open_stderr(is_terminal=True)
    threads = threading.active_count()
    with show_progress_bars():
        assert [(x, threading.active_count()) for x in track("ab", "Inside")] == [("a", threads), ("b", threads)]
    assert list(track("ab", "Outside")) == ["a", "b"]
    assert "Inside" in stderr.getvalue()
    assert "50%" in stderr.getvalue()
    assert "Outside" not in stderr.getvalue()


@pytest.mark.parametrize(("visible", "is_terminal"), [(False, True), (True, False)])
def test_quiet_commands_and_logs_get_no_bar(open_stderr, visible, is_terminal):
    stderr = open_stderr(is_terminal)
    with show_progress_bars(visible):
        assert list(track("ab", "Hidden")) == ["a", "b"]
    assert not stderr.getvalue()


def test_only_the_outer_of_two_loops_gets_a_bar(open_stderr):
    stderr = open_stderr(is_terminal=True)
    with show_progress_bars():
        assert [x + y for x in track("ab", "Outer") for y in track("c", "Inner")] == ["ac", "bc"]
        assert list(track("a", "Later")) == ["a"]
    assert [title in stderr.getvalue() for title in ("Outer", "Inner", "Later")] == [True, False, True]
