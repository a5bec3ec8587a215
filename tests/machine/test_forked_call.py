"""A forked call gives the result or the error of a direct call."""

import os
import threading
import time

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


@pytest.mark.parametrize("count", [0, 1, 2, 9])
def test_two_processes_take_each_item_once(count, monkeypatch, tmp_path):
    def claim(item):
        (tmp_path / str(item)).touch(exist_ok=False)
        while item == 0 and len([*tmp_path.iterdir()]) < count:  # so the child does all the others
            time.sleep(0.001)
        return item, os.getpid()

    monkeypatch.setattr(threading, "active_count", lambda: 1)
    results = map_on_two_cores(claim, range(count), "Mapping")
    assert [item for item, _ in results] == list(range(count))
    assert [item for item, process in results if process != os.getpid()] == list(range(1, count))


def test_the_items_of_a_failed_child_are_repeated(monkeypatch, tmp_path):
    def fail_in_child(item):
        if os.getpid() != parent:
            (tmp_path / "failed").touch()
            raise ValueError(item)
        while not (tmp_path / "failed").exists():
            time.sleep(0.001)
        return -item

    parent = os.getpid()
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    assert map_on_two_cores(fail_in_child, range(3), "Mapping") == [0, -1, -2]
