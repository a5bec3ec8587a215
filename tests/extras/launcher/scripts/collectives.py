"""Every kind of collective and message on four ranks. The script checks its own results."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional

import simdist

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
ranks = torch.arange(size, dtype=torch.float32)
keys = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR")
seen = {
    **{key: os.environ[key] for key in keys},
    "backend": dist.get_backend(),
    "args": sys.argv[2:],
    "random": torch.rand(()).item(),
}
Path(sys.argv[1], f"rank{rank}.json").write_text(json.dumps(seen))


def own(count=8, dtype=torch.float32):
    return torch.full((count,), rank, dtype=dtype)


def end_step(**metrics):
    simdist.log(end_step=True, **metrics)


# Step 1: reductions
for op, expected in (("SUM", 6), ("AVG", 1.5), ("MAX", 3), ("MIN", 0), ("PRODUCT", 0)):
    dist.all_reduce(x := own(), getattr(dist.ReduceOp, op))
    assert (x == expected).all(), op
end_step()

# Step 2: the other collectives with an algorithm
dist.broadcast(x := own(), 2)
assert (x == 2).all()
dist.all_gather(parts := [torch.empty(8) for _ in range(size)], own())
assert torch.stack(parts)[:, 0].equal(ranks)
dist.reduce_scatter(x := torch.empty(8), [own() + i for i in range(size)])
assert (x == 6 + 4 * rank).all()
dist.all_to_all_single(x := torch.empty(size), ranks + 10 * rank)
assert x.equal(10 * ranks + rank)
dist.barrier()
end_step()

# Step 3: collectives that become messages
dist.gather(own(), parts := [torch.empty(8) for _ in range(size)] if rank == 1 else None, 1)
dist.scatter(x := torch.empty(8), parts and parts[::-1], 1)
assert (x == size - 1 - rank).all()
dist.all_to_all_single(x := torch.empty(size * (rank + 1)), own(10), [rank + 1] * size, [1, 2, 3, 4])
assert x.equal(ranks.repeat_interleave(rank + 1))
dist.reduce(x := own(), 3)
assert rank != 3 or (x == 6).all()
end_step()

# Step 4: messages, with a receive posted in this step and completed in the next
ring = [
    dist.P2POp(dist.irecv, x := torch.empty(8), (rank - 1) % size),
    dist.P2POp(dist.isend, own(), (rank + 1) % size),
]
for work in dist.batch_isend_irecv(ring):
    work.wait()
assert (x == (rank - 1) % size).all()
if rank:
    dist.send(own(), 0, tag=7)
else:
    assert [dist.recv(x, tag=7) for _ in range(size - 1)] == [1, 2, 3]
early = dist.irecv(late := torch.empty(8), (rank + 1) % size, tag=1)
end_step()
dist.send(own(), (rank - 1) % size, tag=1)
early.wait()
assert (late == (rank + 1) % size).all()
end_step()

# Step 6: subgroups, of which two have the same ranks and are used in different orders
first, second = dist.new_group([0, 2]), dist.new_group([0, 2])
if rank in (0, 2):
    groups, x = (first, second) if rank else (second, first), {first: own(), second: own(16)}
    for work in [dist.all_reduce(x[group], group=group, async_op=True) for group in groups]:
        work.wait()
    assert (x[first] == 2).all()
end_step()

# Step 7: objects, functional collectives, the store, strided tensors and other dtypes
dist.all_gather_object(objects := [None] * size, "x" * rank)
assert objects == ["", "x", "xx", "xxx"]
dist.broadcast_object_list(objects := [{"from": rank}], 3)
assert objects == [{"from": 3}]
assert functional.all_reduce(own(), "sum", dist.group.WORLD).sum() == 48
store = dist.distributed_c10d._get_default_store()
store.set(f"key{rank}", str(rank))
assert store.get(f"key{size - 1 - rank}") == b"%d" % (size - 1 - rank)
dist.all_reduce((x := own().view(2, 4))[:, 1])
assert x[0].tolist() == [rank, 6, rank, rank]
for dtype in (torch.bfloat16, torch.int64):
    dist.all_reduce(x := own(dtype=dtype))
    assert (x == 6).all()
end_step()

# Step 8: tensors that are large enough for --wire
exact = torch.randn(size, 1024, generator=torch.Generator().manual_seed(0))
dist.all_gather(parts := [torch.empty(1024) for _ in range(size)], exact[rank])
dist.all_reduce(total := exact[rank].clone())
end_step(gather_error=(torch.stack(parts) - exact).abs().max(), reduce_error=(total - exact.sum(0)).abs().max())

# Steps 9 and 10: a collective that overlaps with the next step
work = dist.all_reduce(x := own(100, torch.float64), async_op=True)
end_step()
torch.ones(64, 64) @ torch.ones(64, 64)
work.wait()
print(f"loss={rank}, val={x[0]}")
end_step()
dist.destroy_process_group()
