"""A forked call gives the result or the error of a direct call."""

import os
import threading

import pytest
import torch

from simdist.machine.forked_call import map_on_two_cores, start_forked

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")


@pytest.mark.parametrize("threads", [1, 2])
def test_only_a_single_threaded_process_forks(threads, monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: threads)
    assert (start_forked(os.getpid)() != os.getpid()) == (threads == 1)


def test_an_error_is_raised_in_the_caller(monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    wait = start_forked(lambda: {}["missing"])
    with pytest.raises(KeyError, match="missing"):
        wait()


def test_the_child_does_not_use_the_thread_pool_of_the_parent(monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        assert (start_forked(torch.get_num_threads)(), torch.get_num_threads()) == (1, 2)
    finally:
        torch.set_num_threads(before)


@pytest.mark.parametrize("count", [0, 1, 2, 5])
def test_another_process_maps_the_second_half(count, monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    results = map_on_two_cores(lambda item: (item, os.getpid()), range(count), "Mapping")
    assert [item for item, _ in results] == list(range(count))
    assert [item for item, process in results if process != os.getpid()] == list(range(count - count // 2, count))
