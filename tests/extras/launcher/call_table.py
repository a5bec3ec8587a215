"""The table of ``torch.distributed`` calls that three launched ranks and three gloo processes must agree on.

As a launched script, each rank writes its results to ``sys.argv[1]/RANK.json``.
"""

import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.futures import Future, collect_all, wait_all

import simdist

WORLD, BRIEFLY, Op = 3, timedelta(milliseconds=20), dist.ReduceOp
# torch 2.13 renamed these.
all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor


class Row(NamedTuple):
    """A call. It raises on some rank if, and only if, its name starts with ``invalid``.

    Attributes:
        run: Takes the rank and returns the result.
        sent: The bytes that all ranks send.
        overlaps: Whether its computation is hidden by its communication.
        like: For a call that gloo lacks or does not survive in some version, the row that has the same result.
    """

    run: Callable
    sent: int | None = None
    overlaps: bool | None = None
    like: str | None = None


def own(count=6, dtype=torch.float32):
    return (torch.arange(count) + 10 * dist.get_rank()).to(dtype)


def zeros(*counts):
    return [torch.zeros(count) for count in counts]


def fill(function, output, *args, **kwargs):
    """Return the first argument of a call once that has finished."""
    if (work := function(output, *args, **kwargs)) is not None:
        work.wait()
    return output


def compute():
    return torch.ones(64, 64) @ torch.ones(64, 64)


# -- waits


def wait_with(wait, sent=96, **fields):
    def run(rank):
        wait(work := dist.all_reduce(x := own(), async_op=True))
        compute()
        work.wait()
        return x

    return Row(run, sent, **{"overlaps": False, **fields})


def poll(is_done):
    while not is_done():
        os.sched_yield()


def relay(work, derive=lambda future: future):
    derived = derive(future := Future())
    work.get_future().add_done_callback(lambda done: future.set_result(done.value()))
    return derived


def poll_event(work):
    with torch.cpu.stream(torch.cpu.Stream()):
        work.wait()
        (event := torch.cpu.Event()).record()
    poll(event.query)


def destroy_group(rank):
    dist.all_reduce(x := own(), group=(group := dist.new_group()), async_op=True)
    dist.destroy_process_group(group)
    return x


def then_compute(run, sent, **fields):
    return Row(lambda rank: (run(rank), compute())[0], sent, overlaps=False, **fields)


def coalesce(function, *calls):
    with dist._coalescing_manager(async_ops=True) as manager:
        for arguments in calls:
            function(*arguments)
    manager.wait()
    return [arguments[0] for arguments in calls]


def pass_around(rank):
    ops = [dist.P2POp(dist.irecv, x := own(), (rank - 1) % WORLD), dist.P2POp(dist.isend, own(), (rank + 1) % WORLD)]
    for work in dist.batch_isend_irecv(ops):
        work.wait()
    return x


def poll_before_send(rank):
    work = dist.irecv(x := own(), (rank - 1) % WORLD)
    early = work.is_completed()
    dist.barrier()
    dist.send(own(), (rank + 1) % WORLD)
    work.wait()
    return early, x


def wait_too_briefly(rank):
    group = dist.new_group()
    work = None if rank else dist.all_reduce(own(), group=group, async_op=True)
    try:
        return work and work.wait(BRIEFLY)
    finally:
        dist.barrier()
        (work or dist.all_reduce(own(), group=group, async_op=True)).wait()


# -- arguments that differ between ranks

#: The elements that each rank sends to each. Rank 0 cannot tell that they are unequal.
SPLITS = [[2, 2, 2], [2, 1, 5], [2, 0, 3]]


def exchange_unevenly(rank, **options):
    sent, received = SPLITS[rank], [row[rank] for row in SPLITS]
    splits = (received, sent) if rank else ()
    return fill(dist.all_to_all_single, torch.zeros(sum(received)), own(sum(sent)), *splits, **options)


def exchange_lists(rank):
    if rank:
        return fill(dist.all_to_all_single, own(), own())
    return torch.cat(fill(dist.all_to_all, zeros(2, 2, 2), list(own().split(2))))


def gather_list_or_tensor(rank):
    return fill(all_gather_single, own(), own(2)) if rank else fill(dist.all_gather, zeros(2, 2, 2), own(2))


def broadcast_in_subgroup(rank):
    group = dist.new_group([1, 2])
    return rank and fill(dist.broadcast, own(), group=group, **({"src": 2} if rank == 1 else {"group_src": 1}))


# -- stores


def with_store(use):
    """Return a row in which each rank has its own keys, of which ``a`` is set."""

    def run(rank):
        store = dist.PrefixStore(f"{use.__code__.co_firstlineno}/{rank}", dist.group.WORLD.get_group_store())
        store.set("a", "1")
        return use(store)

    return Row(run)


def count_keys(store):
    # A TCPStore does not acknowledge a write. Only reading the key back shows that the server has it.
    store.get("a")
    dist.barrier()
    before = store.num_keys()
    dist.barrier()
    store.set("b", "")
    store.get("b")
    dist.barrier()
    added = store.num_keys() - before
    dist.barrier()
    return added


def get_too_briefly(store):
    (clone := store.clone()).set_timeout(BRIEFLY)
    assert clone.timeout == BRIEFLY != store.timeout
    return clone.get("b")


def use_after_timeout(store):
    with suppress(dist.DistStoreError):
        store.wait(["b"], BRIEFLY)
    return store.get("a")


def use_torchruns_store(rank):
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    store.queue_push(f"to {(rank + 1) % WORLD}", str(rank))
    if hasattr(store, "barrier"):  # torch 2.11 lacks it
        store.barrier("all", WORLD)
    return store.queue_pop(f"to {rank}")


def use_own_store(rank):
    class Server(dist.TCPStore):
        def find_port(self):
            return self.port

    server = None if rank else Server("127.0.0.1", 0, is_master=True)
    dist.broadcast(port := torch.tensor(0 if rank else server.find_port()), 0)
    store = dist.PrefixStore("own", dist.TCPStore("127.0.0.1", int(port)))
    store.queue_push(str((rank + 1) % WORLD), str(rank))
    return store.queue_pop(str(rank)), dist.barrier()


def invalid(call, like=None):
    return Row(lambda rank: call(), sent=0, like=like)


CALLS = {
    "barrier": Row(lambda rank: dist.barrier(), 0),
    "no wait": wait_with(lambda work: None, overlaps=True),
    "callback only": wait_with(lambda work: work.get_future().then(lambda done: 1), overlaps=True),
    "collect_all only": wait_with(lambda work: collect_all([work.get_future()]), overlaps=True),
    "wait": wait_with(lambda work: work.wait()),
    "wait with timeout": wait_with(lambda work: work.wait(timedelta(minutes=1))),
    "is_completed": wait_with(lambda work: poll(work.is_completed)),
    "future": wait_with(lambda work: work.get_future().wait()),
    "jit.wait": wait_with(lambda work: torch.jit._async.wait(work.get_future())),
    "done": wait_with(lambda work: poll(work.get_future().done)),
    "then": wait_with(lambda work: work.get_future().then(lambda done: 1).then(lambda done: 2).wait()),
    "wait_all": wait_with(lambda work: wait_all([work.get_future()])),
    "collect_all": wait_with(lambda work: collect_all([work.get_future()]).then(lambda done: 1).wait()),
    "own future": wait_with(lambda work: relay(work).wait()),
    "own future chained early": wait_with(lambda work: relay(work, lambda x: x.then(lambda done: 1)).wait()),
    "own future collected early": wait_with(lambda work: relay(work, lambda x: collect_all([x])).wait()),
    "get_future_result": wait_with(lambda work: work.get_future_result().wait(), like="wait"),
    "block_current_stream": wait_with(lambda work: work.block_current_stream(), like="wait"),
    "device synchronize": wait_with(lambda work: torch.cpu.synchronize()),
    "event query": wait_with(poll_event),
    "later barrier": wait_with(lambda work: dist.barrier()),
    "later monitored_barrier": wait_with(lambda work: dist.monitored_barrier()),
    "destroy_process_group": then_compute(destroy_group, 96, like="wait"),
    "wait_tensor": then_compute(lambda rank: functional.all_reduce(own(), "sum", dist.group.WORLD).wait(), 96),
    "batch_isend_irecv": then_compute(pass_around, 72),
    "coalesced all_reduce": then_compute(lambda rank: coalesce(dist.all_reduce, [own()], [own(3)]), 144),
    "coalesced all_gather": then_compute(
        lambda rank: coalesce(all_gather_single, (own(), own(2)), (own(3), own(1))), 72
    ),
    "coalesced reduce_scatter": then_compute(
        lambda rank: coalesce(reduce_scatter_single, (own(2), own()), (own(1), own(3))), 72
    ),
    "all_reduce_coalesced": then_compute(
        lambda rank: fill(dist.all_reduce_coalesced, [own(), own(3)], Op.MAX, async_op=True), 144
    ),
    "all_gather_coalesced": then_compute(
        lambda rank: fill(dist.all_gather_coalesced, [zeros(2, 1) for _ in range(WORLD)], [own(2), own(1)]), 72
    ),
    "later scatter": wait_with(
        lambda work: dist.scatter(own(1), None if dist.get_rank() else zeros(1, 1, 1)), sent=104
    ),
    "functional coalesced": Row(
        lambda rank: functional.all_reduce_coalesced([own(), own(3)], "sum", dist.group.WORLD), 144
    ),
    "functional all_to_all": Row(lambda rank: functional.all_to_all_single(own(), None, None, dist.group.WORLD), 48),
    "poll before send": Row(poll_before_send, 72),
    "equal splits on some ranks": Row(lambda rank: fill(dist.all_to_all_single, own(), own(), *[[2, 2, 2]] * rank), 48),
    "unequal splits on some ranks": Row(exchange_unevenly, 52),
    "unequal splits, async": Row(partial(exchange_unevenly, async_op=True), 52),
    "all_to_all list or tensor": Row(exchange_lists, 48, like="equal splits on some ranks"),
    "all_gather list or tensor": Row(gather_list_or_tensor, 48),
    "src or group_src": Row(broadcast_in_subgroup, 24),
    "shapes": Row(lambda rank: fill(dist.all_reduce, own().view(rank + 1, -1)), 96),
    "reduction as object or enum": Row(lambda rank: fill(dist.all_reduce, own(), Op(Op.MIN) if rank else Op.MIN), 96),
    "empty tensor": Row(lambda rank: fill(dist.all_reduce, own(0)), 0),
    "complex": Row(lambda rank: fill(dist.all_reduce, own(dtype=torch.complex64)), 192),
    "bool": Row(lambda rank: fill(dist.all_reduce, own(dtype=torch.bool), Op.MIN), 24),
    "bitwise": Row(lambda rank: fill(dist.all_reduce, own(dtype=torch.int32), Op.BXOR), 96),
    "group.allreduce": Row(lambda rank: fill(dist.group.WORLD.allreduce, own(), op=Op.MAX), 96),
    "group.broadcast": Row(lambda rank: fill(dist.group.WORLD.broadcast, own(), root=2), 48),
    "group.reduce": Row(lambda rank: fill(dist.group.WORLD.reduce, own(), 1, Op.MAX) * (rank == 1), 64),
    "group.scatter": Row(lambda rank: fill(dist.group.WORLD.scatter, own(2), [] if rank else own().split(2), 0), 16),
    "delete_key": with_store(lambda s: [s.delete_key("a"), s.delete_key("a"), s.check(["a"])]),
    "num_keys": with_store(count_keys),
    "add": with_store(lambda s: [s.add("a", 2), s.add("b", -1), s.get("a")]),
    "append": with_store(lambda s: [s.append("a", b"\xff"), s.append("b", "x"), s.get("a"), s.get("b")]),
    "multi": with_store(lambda s: [s.multi_set(["b", "c"], ["2", ""]), s.multi_get(["c", "a"]), s.has_extended_api()]),
    "compare_set": with_store(lambda s: [s.compare_set(key, old, "3") for key in "ab" for old in ("2", "", "1")]),
    "queue": with_store(
        lambda s: [*map(s.queue_push, "qq", "12", strict=True), s.check(["q"]), s.queue_pop("q"), s.queue_len("q")]
    ),
    "list_keys": with_store(lambda s: [s.set("b", ""), sorted(s.list_keys())]),
    "clone": with_store(lambda s: [s.clone().get("a"), s.clone().queue_len("q")]),
    "store after timeout": with_store(use_after_timeout),
    "torchrun's store": Row(use_torchruns_store),
    "own store": Row(use_own_store),
    "invalid store wait": with_store(lambda s: s.wait(["a", "b"], BRIEFLY)),
    "invalid store get": with_store(get_too_briefly),
    "invalid queue_pop": with_store(lambda s: s.queue_pop("q", block=False)),
    "invalid multi_set": with_store(lambda s: s.multi_set(["a"], [])),
    "invalid store value": with_store(lambda s: s.set("a", 1)),
    "invalid wait": Row(wait_too_briefly, 96),
    "invalid callback": wait_with(lambda work: work.get_future().then(lambda done: 1 / 0).wait(), overlaps=None),
    "invalid bitwise float": invalid(lambda: dist.all_reduce(own(), Op.BOR)),
    "invalid bitwise reduce": invalid(lambda: dist.reduce(own(), 0, Op.BAND)),
    "invalid mean of bool": invalid(lambda: dist.all_reduce(own(dtype=torch.bool), Op.AVG)),
    "invalid dtype": invalid(lambda: dist.all_reduce(own(dtype=torch.uint16))),
    "invalid root": invalid(lambda: dist.broadcast(own(), WORLD)),
    "invalid negative root": invalid(lambda: dist.reduce(own(), -1)),
    "invalid gather root": invalid(lambda: dist.gather(own(), None, WORLD)),
    "invalid peer": invalid(lambda: dist.send(own(), WORLD), like="invalid root"),
    "invalid source": invalid(lambda: dist.recv(own(), WORLD), like="invalid root"),
    "invalid all_gather list": invalid(lambda: dist.all_gather(zeros(6, 6), own())),
    "invalid all_gather part": invalid(lambda: dist.all_gather(zeros(5, 5, 5), own())),
    "invalid all_gather size": invalid(lambda: all_gather_single(own(), own())),
    "invalid all_gather dtype": invalid(lambda: all_gather_single(own(), own(2, torch.int64))),
    "invalid coalesced list": invalid(lambda: dist.all_gather_coalesced([zeros(6)], [own()])),
    "invalid reduce_scatter list": invalid(lambda: dist.reduce_scatter(own(), zeros(6, 6))),
    "invalid reduce_scatter size": invalid(lambda: reduce_scatter_single(own(), own())),
    "invalid gather list": invalid(lambda: dist.gather(own(), zeros(6, 6), dist.get_rank())),
    "invalid scatter list": invalid(lambda: dist.scatter(own(), zeros(6, 6), dist.get_rank())),
    "invalid scatter part": invalid(lambda: dist.scatter(own(), zeros(5, 5, 5), dist.get_rank())),
    "invalid all_to_all list": invalid(lambda: dist.all_to_all(zeros(2, 2), zeros(2, 2))),
    "invalid all_to_all rows": invalid(lambda: dist.all_to_all_single(own(4), own(4))),
    "invalid split count": invalid(lambda: dist.all_to_all_single(own(), own(), [3, 3], [3, 3])),
    "invalid split sum": invalid(lambda: dist.all_to_all_single(own(), own(), [1, 1, 1], [1, 1, 1])),
    "after errors": Row(lambda rank: fill(dist.all_reduce, own()), 96),
}


def to_plain(value):
    if isinstance(value, list | tuple):
        return list(map(to_plain, value))
    return repr(value.tolist() if isinstance(value, torch.Tensor) else value)


def run_calls(rank: int, real: bool) -> dict[str, dict[str, object]]:
    """Run each row as one step, and return what it returned or raised."""
    results = {}
    for name, row in CALLS.items():
        if real and row.like:
            continue
        try:
            results[name] = {"returned": to_plain(row.run(rank))}
        except Exception as error:  # the type of any error is the result to compare with gloo
            results[name] = {"raised": type(error).__name__}
            print(f"rank {rank}, {name}: {error!r}")
        simdist.log(end_step=True)
    return results


if __name__ == "__main__":
    dist.init_process_group("gloo")
    Path(sys.argv[1], f"{dist.get_rank()}.json").write_text(json.dumps(run_calls(dist.get_rank(), False)), "utf-8")
