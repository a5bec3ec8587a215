"""A forked call gives the result or the error of a direct call, and its process never outlives its use."""

import multiprocessing
import os
import signal
import threading
import time
from functools import partial

import pytest
import torch

from simdist._src.base.machine.parallel_calls import ForkedCall, map_calls

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")


@pytest.mark.parametrize("threads", [1, 2])
def test_only_a_single_threaded_process_forks(threads, monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: threads)
    assert (ForkedCall(os.getpid)() != os.getpid()) == (threads == 1)


def test_an_error_is_raised_in_the_caller(monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    wait = ForkedCall(lambda: {}["missing"])
    with pytest.raises(KeyError, match="missing"):
        wait()


def test_the_child_does_not_use_the_thread_pool_of_the_parent(monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        assert (ForkedCall(torch.get_num_threads)(), torch.get_num_threads()) == (1, 2)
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
    results = [*map_calls(claim, range(count), "Mapping")]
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
    assert [*map_calls(fail_in_child, range(3), "Mapping")] == [0, -1, -2]


@pytest.fixture
def list_children(monkeypatch):
    """Allow forks, and return a function that lists the live ones of this test."""
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    others = {*multiprocessing.active_children()}
    return lambda: {*multiprocessing.active_children()} - others


def test_an_interrupted_map_leaves_no_child(list_children):
    def interrupt_parent(item):
        if item == 0:
            assert list_children()
            raise KeyboardInterrupt
        signal.pause()

    with pytest.raises(KeyboardInterrupt) as caught:
        map_calls(interrupt_parent, range(2), "Mapping")
    assert caught.traceback, "a notebook keeps the frames too"
    assert not list_children()


def test_a_call_that_nobody_can_wait_for_is_stopped(list_children):
    wait = ForkedCall(signal.pause)
    assert list_children()
    del wait
    assert not list_children()


def test_a_child_that_is_killed_while_it_sends_is_replaced(list_children):
    parent = os.getpid()
    wait = ForkedCall(lambda: "here" if os.getpid() == parent else bytes(10**7))
    assert wait._reader.poll(60)
    [child] = list_children()
    child.kill()
    assert wait() == "here"


def test_a_child_leaves_its_siblings_alone(list_children):
    sibling = ForkedCall(signal.pause)
    ForkedCall(sibling.close)()
    assert len(list_children()) == 1
    sibling.close()


def test_what_a_child_prints_is_not_lost(list_children, tmp_path, monkeypatch):
    with (tmp_path / "output").open("w") as buffered:
        monkeypatch.setattr("sys.stdout", buffered)
        monkeypatch.setattr(multiprocessing.util, "_flush_std_streams", lambda: None)  # a killed child never gets there
        ForkedCall(partial(print, "answer"))()
    assert (tmp_path / "output").read_text() == "answer\n"
