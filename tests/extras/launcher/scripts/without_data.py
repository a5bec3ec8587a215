"""Scripts that only run with ``--shapes-only``. The argument selects one."""

import contextlib
import itertools
import shutil
import sys
import tarfile
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch import nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts
from torch.utils.data import DataLoader

import simdist

WIDTH = 2**17
dist.init_process_group("nccl")


def train(after=lambda model, loss: None):
    """Train 64 GiB of weights for ever."""
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    nn.init.trunc_normal_(model.weight, std=0.02, a=-0.06, b=0.06)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    for step in itertools.count():
        loss = model(torch.randn(8, WIDTH)).mean()
        loss.backward()
        dist.all_reduce(model.weight.grad)
        if step == 0:
            after(model, loss)
        optimizer.step()
        optimizer.zero_grad()
        simdist.log(loss=loss)


def check_values(model, loss):
    assert loss.item() == loss.tolist() == loss.detach().cpu().numpy() == 1.0
    assert str(loss) == "tensor(1.)"
    assert torch.isfinite(model.weight.grad[:16]).all()
    dist.all_reduce(failed := torch.isnan(loss).any().float())
    assert not failed > 0
    dist.all_reduce(count := torch.tensor(3))
    assert count == 3 * dist.get_world_size()
    dist.broadcast_object_list(names := [dist.get_rank()], 5)
    assert names == [5]
    assert next(iter(DataLoader([0], collate_fn=lambda batch: torch.ones(2**21).sum()))) == 2**21
    with torch.inference_mode():
        assert model(torch.ones(3, WIDTH))[torch.tensor([True, False, True])].shape == (2, WIDTH)
    experts, ends = model.weight.view(2, WIDTH, -1), torch.tensor([4, 8], dtype=torch.int32)
    assert torch._grouped_mm(torch.ones(8, WIDTH), experts, ends).dtype == torch.float32
    check_checkpointing_policy()
    dist.barrier()
    assert len(np.memmap("corpus")) == 2**25
    if dist.get_rank() == 0:
        change_files(model.state_dict())
    dist.barrier()
    model.load_state_dict(torch.load("new.pt"))


def check_checkpointing_policy():
    seen, x = [], torch.ones(1, 1, 4, 8, requires_grad=True)
    contexts = create_selective_checkpoint_contexts(lambda context, op, *args, **kwargs: bool(seen.append(op)))
    checkpoint(nn.functional.scaled_dot_product_attention, x, x, x, use_reentrant=False, context_fn=lambda: contexts)
    assert torch.ops.aten._scaled_dot_product_flash_attention.default in seen


def change_files(state):
    torch.save(state, "new.pt")
    torch.save(state, "old/saved")
    torch.save({"step": 1}, "old/counters")
    for name in ("old/opened", "opened.pt"):
        with Path(name).open("wb") as file:
            torch.save(state, file)
    torch.save(state, "draft")
    Path("draft").replace("old/replaced")
    save_file(state, "old/safetensors")
    if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
        torch.jit.script(nn.Linear(2, 2)).save("old/scripted")
    tarfile.open("old/archive", "w").close()
    dcp.save(state, checkpoint_id="old")
    for name in ("old/log", "new.log"):
        with Path(name).open("a") as file:
            file.write("loss")
    Path("old/deleted").touch()
    Path("old/deleted").unlink()
    Path("old").rename("older")
    shutil.rmtree("older", ignore_errors=True)
    Path("old").mkdir()


def ordinary():
    train(check_values)


def meta():
    with torch.device("meta"):
        train()


def fake():
    with FakeTensorMode():
        train()


def stubborn():
    while True:
        with contextlib.suppress(BaseException):
            train()


def sharded():
    with torch.device("meta"):
        model = nn.Sequential(*(nn.Linear(2**14, 2**14, bias=False) for _ in range(32)))
    for module in (*model, model):
        fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    optimizer = torch.optim.AdamW(model.to_empty(device="cuda").parameters(), fused=True)
    for _ in range(2):
        model(torch.ones(1, 2**14)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def offloaded():
    """Keep three more copies of the weights in host memory, as DiLoCo does."""
    model = nn.Linear(WIDTH, WIDTH, bias=False, device="cuda")
    optimizer = torch.optim.SGD(model.parameters())
    anchor = torch.empty(WIDTH, WIDTH).copy_(model.weight.detach())
    momentum = torch.zeros_like(model.weight, device="cpu")
    for _ in range(2):
        model(torch.ones(1, WIDTH, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        change = model.weight.detach().cpu() - anchor
        anchor += momentum.add_(change)
        model.weight.data = anchor.to(model.weight.device)


def periodic():
    model = nn.Linear(2**10, 2**10)
    optimizer = torch.optim.SGD(model.parameters())
    for step in itertools.count(1):
        model(torch.ones(2**10)).sum().backward()
        optimizer.step()
        if step % 3 == 0:
            dist.all_reduce(model.weight.data)


def endless():
    error = nn.Parameter(torch.ones(()))
    while error.item() > 0.1:
        error.data /= 2


def data_dependent():
    layer = nn.Linear(4, 4)
    scores = layer(torch.ones(4, 4))
    if dist.get_rank() == 0:
        scores[scores > 0]
    elif dist.get_rank() == 1:
        layer(scores[: int(scores.argmax())])
    elif dist.get_rank() == 2:
        layer.register_forward_hook(lambda module, args, out: expert(out) if (out.argmax(1) == 1).any() else out)
        expert = nn.Linear(4, 4)
        layer(scores).sum().backward()
        torch.optim.SGD([*layer.parameters(), *expert.parameters()]).step()
    else:
        layer.register_forward_hook(lambda module, args, out: out.argmax(0).tolist())
        layer(scores)


globals()[sys.argv[1]]()
