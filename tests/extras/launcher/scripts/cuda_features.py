"""Runs each check of the CUDA shim on 4 ranks, and writes its traceback or null to ``FOLDER/<rank>.json``."""

import inspect
import io
import gc
import json
import os
import pickle
import sys
import threading
import traceback
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed._shard import sharded_tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.nn.attention.flex_attention import create_block_mask, flex_attention
from torch.utils.checkpoint import checkpoint

import simdist
from simdist._src.base.errors import ProgramError

RANK, LOCAL_RANK = int(os.environ["RANK"]), int(os.environ["LOCAL_RANK"])
DEVICE = torch.device("cuda", LOCAL_RANK)


def gather(x):
    parts = [torch.empty_like(x) for _ in range(4)]
    dist.all_gather(parts, x)
    return parts


def raises(kind, function, *args):
    try:
        function(*args)
    except kind:
        return True
    return False


def launch_kernel(x):
    import triton

    return triton.kernel(x)


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))


def check_process_group():
    assert torch.cuda.is_available() and dist.is_nccl_available() and not torch.cuda.is_initialized()
    dist.init_process_group("nccl", device_id=DEVICE)
    assert dist.get_backend() == dist.get_backend(dist.new_group(backend="nccl")) == "nccl"
    dist.barrier(device_ids=[LOCAL_RANK])
    dist.all_reduce(x := torch.ones(2, device=DEVICE), dist.ReduceOp.AVG)
    dist.broadcast_object_list(objects := [RANK], device=DEVICE)
    assert x.tolist() == [1, 1] and objects == [0]


def check_devices():
    torch.cuda.set_device(f"cuda:{LOCAL_RANK}")
    with torch.cuda.device(1 - LOCAL_RANK):
        assert torch.cuda.current_device() == 1 - LOCAL_RANK
    assert torch.cuda.current_device() == torch.accelerator.current_device_index() == LOCAL_RANK
    assert torch.cuda.device_count() == torch.accelerator.device_count() == 2
    assert raises(RuntimeError, torch.cuda.set_device, 2)
    assert torch.device(LOCAL_RANK) == DEVICE and isinstance(DEVICE, torch.device)
    assert pickle.loads(pickle.dumps(DEVICE)) == DEVICE
    assert dist.get_default_backend_for_device(torch.accelerator.current_accelerator()) == "nccl"


def check_memory_statistics():
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    host = torch.ones(1000)
    tensors = [host.cuda(), torch.ones(1000, device="cuda"), torch.nn.Linear(10, 100, bias=False).cuda()]
    assert torch.cuda.memory_allocated() - before == 3 * host.nbytes
    tensors[0].untyped_storage().resize_(0)
    del tensors[1:]
    assert torch.cuda.memory_allocated() == before
    assert torch.cuda.max_memory_allocated() - before == 3 * host.nbytes
    assert torch.cuda.memory_stats()["num_ooms"] == 0
    free, total = torch.cuda.mem_get_info()
    assert free + torch.cuda.memory_reserved() == total == torch.cuda.get_device_properties(DEVICE).total_memory


def check_placement():
    x = torch.ones(2)
    for where in (DEVICE, "cuda", f"cuda:{LOCAL_RANK}", LOCAL_RANK):
        made = [x.to(where), x.to(device=where), x.cuda(where), x.new_ones(2, device=where)]
        made += [torch.ones(2, device=where), torch.ones_like(x, device=where), torch.tensor([1.0, 1], device=where)]
        assert all(torch.equal(x, y) for y in made)
        assert x.to(where, torch.half).dtype == build_model().to(where, torch.half)[0].weight.dtype == torch.half
    with torch.device("meta"):
        model = nn.Linear(2, 2)
    assert model.weight.is_meta and not model.to_empty(device="cuda").cuda().weight.is_meta
    with DEVICE:
        assert torch.ones(2).sum() == 2
    made = []
    (thread := threading.Thread(target=lambda: made.append(torch.ones(2, device="cuda")))).start()
    thread.join()
    torch.save((x, DEVICE), file := io.BytesIO())
    for where in ("cuda", DEVICE, {"cpu": "cuda:1"}, lambda storage, _: storage.cuda(0)):
        assert torch.equal(torch.load(io.BytesIO(file.getvalue()), map_location=where)[0], made[0])
    assert torch.equal(next(iter(torch.utils.data.DataLoader(x, 2, pin_memory=True))), x)


def check_copies():
    x = torch.zeros(2, device=DEVICE)
    copies = [x.cpu(), x.to("cpu"), x.to(torch.device("cpu")), x.pin_memory()]
    assert x.to(DEVICE) is x and x.to(x.device) is x and copies[0].cpu() is copies[0]
    for staged in (copies[0], torch.zeros(2, pin_memory=True)):
        staged.to(DEVICE, non_blocking=True).add_(1)
        copies.append(staged)
    x += 1
    assert not any(copy.any() for copy in copies)


def check_reported_devices():
    x, host = torch.ones(2, device="cuda"), torch.ones(2)
    assert x.device == DEVICE and x.is_cuda and x.get_device() == LOCAL_RANK and x.type() == "torch.cuda.FloatTensor"
    assert host.device == torch.device("cpu") and not host.is_cuda and not host.is_pinned()
    assert x.to_sparse().to_dense().is_cuda and not host.to_sparse().to_dense().is_cuda
    assert (pinned := host.pin_memory()).pin_memory() is pinned and not (pinned + 1).is_pinned()
    assert init_device_mesh("cuda", (4,)).device_type == "cuda" and init_device_mesh("cpu", (4,)).device_type == "cpu"


def check_code_with_kernels_keeps_its_fallback():
    def double(x):
        return launch_kernel(x) if x.is_cuda else 2 * x

    assert double(torch.ones((), device="cuda")) == 2


def check_wrappers_move_weights_and_inputs():
    def record(module, args):
        seen.append((args[0].is_cuda, module.weight.is_cuda))

    seen = []
    wrappers = [fully_shard, FullyShardedDataParallel, lambda x: nn.parallel.DistributedDataParallel(x.cuda(), [0])]
    for wrap in wrappers:
        model = build_model()
        model[0].register_forward_pre_hook(record)
        wrap(model)(torch.ones(2, 8)).sum().backward()
        assert all(x.is_cuda and x.grad.is_cuda for x in model.parameters())
    model = fully_shard(build_model(), offload_policy=CPUOffloadPolicy())
    model[0].register_forward_pre_hook(record)
    model(torch.ones(2, 8)).sum().backward()
    assert not any(x.is_cuda or x.grad.is_cuda for x in model.parameters())
    assert seen == [(True, True)] * 4
    for kind in ("cuda", "cpu"):
        x = distribute_tensor(torch.ones(4), init_device_mesh(kind, (4,)), [Shard(0)])
        assert x.device.type == x.full_tensor().device.type == kind


def check_no_query_denies_the_gpu():
    needs_driver = {"cudart", "current_blas_handle", "current_solver_handle", "graph_pool_handle"}
    is_false = {"is_current_stream_capturing", "get_sync_debug_mode", "memory_snapshot"}
    for name in sorted(set(torch.cuda.__all__) - needs_driver - {"max_memory_cached", "memory_cached"}):
        function = getattr(torch.cuda, name)
        if inspect.isfunction(function) and not name.startswith(("seed", "set_", "make_", "reset_")):
            try:
                inspect.signature(function).bind()
            except TypeError:
                continue
            answer = function()
            if name.startswith(("is_", "get_", "device_count")) and name not in is_false:
                assert str(answer) not in ("None", "False", "0", "", "[]"), name
    backends = torch.backends
    assert int(torch.version.cuda.partition(".")[0]) >= 11
    assert backends.cudnn.version() > 8000
    assert backends.cuda.is_built() and backends.cudnn.is_available() and backends.cuda.is_flash_attention_available()
    assert torch.get_device_module() is torch.cuda
    torch.cuda.set_sync_debug_mode("warn")
    assert torch.cuda.get_sync_debug_mode() == 1
    assert torch.cuda.memory_stats_as_nested_dict()["reserved_bytes"]["all"]["current"] == torch.cuda.memory_reserved()


def check_sharded_tensors_have_a_device():
    shard = sharded_tensor.Shard.from_tensor_and_offsets(torch.ones(2, device="cuda"), [2 * RANK], RANK)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # checkpoints of FSDP1 and Megatron-Core still use the class
        assert sharded_tensor.init_from_local_shards([shard], 8).device.type in ("cpu", "cuda")


def check_torchscript():
    def fill(x: torch.Tensor, device: torch.device):
        return torch.ones(2, device=torch.device("cpu")) + x.to(device)

    script = getattr(torch.jit, "script", lambda function: function)  # torch 2.16 has no TorchScript
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        assert script(fill)(torch.ones(2), torch.device("cpu")).tolist() == [2, 2]


def check_random_numbers():
    torch.cuda.manual_seed_all(3)
    state, first = torch.cuda.get_rng_state(), torch.rand(4, device="cuda")
    torch.cuda.set_rng_state(state)
    with torch.random.fork_rng(devices=[LOCAL_RANK]):
        torch.rand(1)
    assert torch.equal(torch.rand(4, device="cuda"), first)
    generator = torch.Generator(device=DEVICE).manual_seed(3)
    assert isinstance(generator, torch.Generator)
    assert torch.equal(torch.rand(4, device="cuda", generator=generator), first)


def check_streams():
    side, start, end = torch.cuda.Stream(), torch.cuda.Event(enable_timing=True), torch.Event(enable_timing=True)
    start.record()
    with torch.cuda.stream(side), torch.cuda.nvtx.range("side"):
        assert torch.cuda.current_stream() is side is not torch.cuda.default_stream()
        torch.ones(2, device="cuda").record_stream(side)
    torch.cuda.set_stream(side)
    assert torch.accelerator.current_stream() is side
    torch.cuda.set_stream(torch.cuda.default_stream())
    end.record()
    torch.cuda.synchronize()
    assert start.elapsed_time(end) == -end.elapsed_time(start) != 0


def check_mixed_precision():
    model = nn.parallel.DistributedDataParallel(build_model().cuda(), [LOCAL_RANK], output_device=LOCAL_RANK)
    x = torch.full((2, 8), RANK / 4, device=DEVICE)
    with torch.autocast("cuda", torch.bfloat16), torch.no_grad():
        assert model(x).dtype == torch.get_autocast_dtype("cuda") == torch.bfloat16 and torch.is_autocast_enabled()
        with torch.autocast("cuda", enabled=False):
            assert model(x).dtype == torch.float32
    for options in ({"fused": True}, {"capturable": True}):
        optimizer, scaler = torch.optim.AdamW(model.parameters(), **options), torch.amp.GradScaler(init_scale=4.0)
        before = model.module[0].weight.detach().cpu()
        with torch.autocast("cuda"):
            y = checkpoint(model.module, x, use_reentrant=False) + model(x)
        scaler.scale(y.float().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
        assert y.dtype == torch.half and scaler.get_scale() == 4
        weights = gather(model.module[0].weight.data)
        assert all(torch.equal(weight, weights[0]) and not torch.equal(weight, before) for weight in weights)


def check_fsdp2():
    mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    policy = MixedPrecisionPolicy(torch.bfloat16)
    for options in ({}, {"mesh": mesh, "mp_policy": policy}, {"offload_policy": CPUOffloadPolicy()}):
        model, reference = fully_shard(build_model().cuda(), **options), build_model()
        for each in (model, reference):
            each(torch.ones(2, 8, device=DEVICE)).sum().backward()
        torch.testing.assert_close(model[0].weight.grad.full_tensor(), reference[0].weight.grad, atol=0.05, rtol=0.05)


def check_sharded_random_numbers():
    mesh = init_device_mesh("cuda", (2, 2))
    x = distribute_tensor(torch.ones(64, 4), mesh, [Replicate(), Shard(0)])
    torch.manual_seed(RANK)
    for _ in range(2):
        previous = x.to_local().clone()
        parts = gather(x.normal_().to_local())
        assert torch.equal(parts[0], parts[2]) and torch.equal(parts[1], parts[3])
        assert not torch.equal(parts[0], parts[1]) and not torch.equal(parts[RANK], previous)
    y = checkpoint(nn.functional.dropout, x.requires_grad_(), use_reentrant=False)
    y.backward(torch.ones_like(y))
    assert torch.equal(x.grad.to_local() == 0, y.to_local() == 0)


def check_flex_attention():
    x = torch.randn(1, 2, 8, 16, device=DEVICE, requires_grad=True)
    mask = create_block_mask(lambda batch, head, query, key: query >= key, None, None, 8, 8, device=DEVICE)
    flexible = torch.compile(flex_attention)(x, x, x, block_mask=mask)
    with nn.attention.sdpa_kernel(nn.attention.SDPBackend.CUDNN_ATTENTION):
        plain = nn.functional.scaled_dot_product_attention(x, x, x, is_causal=True)
    torch.testing.assert_close(*[(y, torch.autograd.grad(y.square().sum(), x)) for y in (flexible, plain)], atol=1e-4, rtol=0)


def check_attention_over_sharded_heads():
    torch.manual_seed(0)
    whole = torch.randn(2, 4, 8, 16, device=DEVICE, requires_grad=True)
    sharded = distribute_tensor(whole.detach(), init_device_mesh("cuda", (4,)), [Shard(1)]).requires_grad_()
    results = [nn.functional.scaled_dot_product_attention(x, x, x, is_causal=True) for x in (whole, sharded)]
    for y in results:
        y.square().sum().backward()
    assert results[1].placements == (Shard(1),)
    torch.testing.assert_close((results[1].full_tensor(), sharded.grad.full_tensor()), (results[0], whole.grad))


def check_latent_attention_over_sharded_heads():
    x = torch.linspace(-1, 1, 512, device=DEVICE).view(1, 4, 16, 8).requires_grad_()
    sharded = distribute_tensor(x.detach(), init_device_mesh("cuda", (4,)), [Shard(1)]).requires_grad_()
    for y in (x, sharded):
        nn.functional.scaled_dot_product_attention(y, y, y[..., :4]).square().sum().backward()
    torch.testing.assert_close(sharded.grad.full_tensor(), x.grad)


def check_pipeline():
    stage = PipelineStage(model := build_model().to(DEVICE), RANK, 4, DEVICE)
    schedule, x = ScheduleGPipe(stage, 4, loss_fn=nn.functional.mse_loss), torch.ones(4, 8, device=DEVICE)
    schedule.step(*[x] * (RANK == 0), target=x if RANK == 3 else None)
    assert model[0].weight.grad.any()


def check_fsdp1():
    model, reference = FullyShardedDataParallel(build_model(), device_id=torch.cuda.current_device()), build_model()
    for each in (model, reference):
        each(torch.ones(2, 8, device=DEVICE)).sum().backward()
        torch.optim.SGD(each.parameters(), 0.1).step()
    torch.testing.assert_close(model(torch.ones(8)), reference(torch.ones(8)))


def check_checkpoint():
    state = fully_shard(build_model().cuda()).state_dict()
    dcp.save(state, checkpoint_id=Path(sys.argv[1], "checkpoint"))
    loaded = {name: torch.zeros_like(x) for name, x in state.items()}
    dcp.load(loaded, checkpoint_id=Path(sys.argv[1], "checkpoint"))
    assert all(torch.equal(loaded[name].to_local(), x.to_local()) for name, x in state.items())


def check_stream_context():
    default = torch.cuda.current_stream()
    stream = torch.cuda.Stream()
    with stream:
        assert torch.cuda.current_stream() is stream
    assert torch.cuda.current_stream() is default and stream.query()


def check_work():
    x = torch.ones(2, device=DEVICE)
    work = dist.all_reduce(x, async_op=True)
    assert work.is_success() and work.exception() is None
    assert work.result()[0].tolist() == [4, 4] and work.is_completed()
    dist.all_reduce(x, dist._make_nccl_premul_sum(0.5))
    assert x.tolist() == [8, 8]


def check_group_of_one():
    alone, _ = dist.new_subgroups(1)
    x = torch.tensor([2.0, 6.0], device=DEVICE)
    assert dist.all_reduce(x, dist.ReduceOp.AVG, alone, async_op=True).result()[0].tolist() == [2, 6]
    dist.all_reduce(x, dist._make_nccl_premul_sum(0.5), alone)
    assert x.tolist() == [1, 3]


def check_graphs():
    assert raises(ProgramError, torch.cuda.CUDAGraph) and raises(ProgramError, torch.cuda.graph, None)
    assert raises(ProgramError, torch.cuda.make_graphed_callables, build_model(), ())


def check_resharding():
    whole = torch.arange(64.0).view(8, 8)
    x = distribute_tensor(whole, init_device_mesh("cuda", (4,)), [Shard(0)], src_data_rank=None)
    simdist.log(end_step=True)
    assert torch.equal(x.redistribute(placements=[Shard(1)]).to_local(), whole.chunk(4, 1)[RANK])
    simdist.log(end_step=True, loss=-1)


warnings.simplefilter("error")
outcomes = {}
for name, check in [item for item in globals().items() if item[0].startswith("check_")]:
    try:
        outcomes[name.removeprefix("check_")] = check()
    except Exception:  # the test of this name reports it, and the others still run
        outcomes[name.removeprefix("check_")] = traceback.format_exc()
Path(sys.argv[1], f"{RANK}.json").write_text(json.dumps(outcomes))
