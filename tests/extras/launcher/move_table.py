"""Moves between host memory and a GPU, with the results that PyTorch documents.

Run as a script, it writes the observed results to the file that its argument names.
"""

import copy
import io
import json
import pickle
import sys
import threading
import warnings
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

#: The device of the result, and whether it shares memory with ``x``, for ``x`` on the host and for ``x`` on the GPU.
TO_GPU = ("gpu copy", "gpu alias")
TO_HOST = ("host alias", "host copy")
NEW_ON_GPU = ("gpu copy", "gpu copy")
NEW_ON_HOST = ("host copy", "host copy")
VIEW = ("host alias", "gpu alias")
NEW = ("host copy", "gpu copy")

#: In the expressions, ``GPU`` is the device's name, and ``gpu`` and ``host`` are other tensors.
MOVES = {
    "x.to(GPU)": TO_GPU,
    "x.to(torch.device(GPU, 0), non_blocking=True)": TO_GPU,
    "x.to(gpu.device)": TO_GPU,
    "x.to(device=str(gpu.device))": TO_GPU,
    "x.to(gpu.device.type, torch.float32, False, False)": TO_GPU,
    "x.to(gpu)": TO_GPU,
    "x.type_as(gpu)": TO_GPU,
    "x.to((gpu + 1).device)": TO_GPU,
    "x.to(gpu.device) if x.device != gpu.device else x": TO_GPU,
    "x.to(GPU) if x.is_cpu else x": TO_GPU,
    "torch.as_tensor(x, device=GPU)": TO_GPU,
    "torch.asarray(x, device=gpu.device)": TO_GPU,
    "x.cpu()": TO_HOST,
    "x.to('cpu')": TO_HOST,
    "x.to(CPU)": TO_HOST,
    "x.to(host.device)": TO_HOST,
    "x.to(host)": TO_HOST,
    "x.type_as(host)": TO_HOST,
    "x.to((host * 2).device)": TO_HOST,
    "x.type(torch.FloatTensor)": TO_HOST,
    "x if x.device.type == 'cpu' else x.cpu()": TO_HOST,
    "x.cpu() if x.get_device() >= 0 else x": TO_HOST,
    "torch.as_tensor(x, device='cpu')": TO_HOST,
    "torch.from_numpy(x.cpu().numpy())": TO_HOST,
    "torch.Tensor(x.cpu())": TO_HOST,
    "x.to(GPU, copy=True)": NEW_ON_GPU,
    "x.to(GPU, torch.float64)": NEW_ON_GPU,
    "x.cpu().to(GPU)": NEW_ON_GPU,
    "torch.as_tensor(x.cpu().numpy(), device=GPU)": NEW_ON_GPU,
    "torch.tensor(x.tolist(), device=GPU)": NEW_ON_GPU,
    "torch.zeros_like(x, device=GPU)": NEW_ON_GPU,
    "torch.empty(2, 2, device=GPU).copy_(x)": NEW_ON_GPU,
    "torch.arange(3, out=torch.empty(3, device=GPU))": NEW_ON_GPU,
    "gpu[x[0].long().cpu()] * x.sum().cpu()": NEW_ON_GPU,
    "within(torch.device(GPU), lambda: torch.ones(2))": NEW_ON_GPU,
    "within(gpu.device, lambda: nn.Linear(2, 2).weight)": NEW_ON_GPU,
    "nn.Linear(2, 2, device='meta').to_empty(device=GPU).weight": NEW_ON_GPU,
    "x.to(GPU).cpu()": NEW_ON_HOST,
    "x.to('cpu', torch.bfloat16)": NEW_ON_HOST,
    "torch.zeros(x.shape)": NEW_ON_HOST,
    "torch.tensor(x.tolist())": NEW_ON_HOST,
    "torch.zeros_like(x, device='cpu')": NEW_ON_HOST,
    "torch.empty(2, 2, device='cpu').copy_(x)": NEW_ON_HOST,
    "torch.Tensor(2, 2).copy_(x)": NEW_ON_HOST,
    "torch.FloatTensor(2, 2).copy_(x)": NEW_ON_HOST,
    "x.new_zeros(2, device=host.device)": NEW_ON_HOST,
    "within(torch.device(GPU), lambda: torch.ones(2, device='cpu'))": NEW_ON_HOST,
    "nn.Linear(2, 2, device=CPU).weight": NEW_ON_HOST,
    "x.to(x.device)": VIEW,
    "x.to(torch.float32)": VIEW,
    "x.type_as(x * 2)": VIEW,
    "torch.as_tensor(x)": VIEW,
    "x.t()[0].detach()": VIEW,
    "x.add_(1)": VIEW,
    "nn.Parameter(x)": VIEW,
    "x.clone()": NEW,
    "x.double()": NEW,
    "x.t().reshape(-1)": NEW,
    "x @ x - 1": NEW,
    "torch.cat([x, x])": NEW,
    "x.max(0).indices": NEW,
    "torch._foreach_add([x, x], 1)[1]": NEW,
    "F.one_hot(x.long(), 4)": NEW,
    "torch.block_diag(x, x)": NEW,
    "torch.vmap(lambda row: row * torch.ones(2, device=row.device))(x)": NEW,
    "torch.ones_like(x)": NEW,
    "torch.ones(2, device=x.device)": NEW,
    "x.new_ones(2)": NEW,
    "x.new_tensor([1.0])": NEW,
    "in_thread(lambda: x + 1)": NEW,
    "copy.deepcopy(x)": NEW,
    "gradient(x, lambda leaf: leaf[0].sum())": NEW,
    "gradient(x, lambda leaf: leaf.to(GPU).square().sum())": NEW,
    "gradient(x, lambda leaf: leaf.cpu().square().sum())": NEW,
    "momentum(x)": NEW,
    "module(x).to(GPU).weight": TO_GPU,
    "module(x).to(gpu.device).statistic": TO_GPU,
    "module(x).to(gpu).weight": TO_GPU,
    "module(x).cpu().weight": TO_HOST,
    "module(x).to(CPU).statistic": TO_HOST,
    "module(x).float().state_dict()['weight']": VIEW,
    "copy.deepcopy(module(x)).weight": NEW,
    "reload(x, None)": NEW,
    "reload(module(x), None).weight": NEW,
    "pickle.loads(pickle.dumps(x))": NEW,
    "reload(x, 'cpu')": NEW_ON_HOST,
    "reload(module(x), 'cpu').weight": NEW_ON_HOST,
    "reload(module(x), GPU).weight": NEW_ON_GPU,
    "reload(x, CPU)": NEW_ON_HOST,
    "reload(x, lambda storage, location: storage)": NEW_ON_HOST,
    "reload(x, {f'{GPU}:0': 'cpu'})": NEW_ON_HOST,
    "reload(x, gpu.device)": NEW_ON_GPU,
    "reload(x, {'cpu': f'{GPU}:0'})": NEW_ON_GPU,
}
#: The stand-in device cannot run these.
CUDA_MOVES = {
    "x.cuda()": TO_GPU,
    "x.to(0)": TO_GPU,
    "x.type(torch.cuda.FloatTensor)": TO_GPU,
    "x.type(gpu.type())": TO_GPU,
    "module(x).cuda().weight": TO_GPU,
    "x.cpu() if x.is_cuda else x": TO_HOST,
    "torch.cuda.FloatTensor(x.tolist())": NEW_ON_GPU,
    "torch.cuda.FloatTensor(x.cpu().numpy())": NEW_ON_GPU,
    "torch.rand(2, device=torch.Generator(GPU).device)": NEW_ON_GPU,
    "reload(x, lambda storage, location: storage.cuda(0))": NEW_ON_GPU,
    "x.cpu().pin_memory()": NEW_ON_HOST,
    "torch.empty(2, 2, pin_memory=True).copy_(x)": NEW_ON_HOST,
    "within(torch.inference_mode(), lambda: x.t().reshape(-1))": NEW,
    "assign(gpu, x)": VIEW,
    "assign(host, x)": VIEW,
}
CPU = torch.device("cpu")


def within(context, function):
    with context:
        return function()


def in_thread(function):
    results = []
    thread = threading.Thread(target=lambda: results.append(function()))
    thread.start()
    thread.join()
    return results[0]


def module(x):
    layer = nn.Module()
    layer.weight = nn.Parameter(x)
    layer.register_buffer("statistic", x)
    return layer


def assign(target, x):
    parameter = nn.Parameter(target)
    parameter.data = x
    return parameter


def gradient(x, compute_loss):
    leaf = x.clone().requires_grad_()
    compute_loss(leaf).backward()
    return leaf.grad


def momentum(x):
    """Return a momentum that was restored from host memory."""
    parameter = nn.Parameter(x)
    optimizer = torch.optim.SGD([parameter], momentum=0.9)
    state = {
        "state": {0: {"momentum_buffer": torch.ones(2, 2)}},
        "param_groups": optimizer.state_dict()["param_groups"],
    }
    optimizer.load_state_dict(state)
    return optimizer.state[parameter]["momentum_buffer"]


def reload(value, map_location):
    file = io.BytesIO()
    torch.save(value, file)
    file.seek(0)
    return torch.load(file, map_location, weights_only=False)


def observe(expression, gpu_name):
    """Return the results of an expression in the form of the table."""
    results = []
    for source in ("cpu", gpu_name):
        names = {"GPU": gpu_name, "gpu": torch.ones(2, 2, device=gpu_name), "host": torch.ones(2, 2)}
        x = torch.ones(2, 2, device=source)
        try:
            with warnings.catch_warnings():  # scripts still use these constructors
                warnings.filterwarnings("ignore", r"The torch\.cuda\.\*DtypeTensor constructors")
                y = eval(expression, {**globals(), **names, "x": x, "copy": copy, "pickle": pickle, "F": F})
        except Exception as error:  # the test of this row shows it
            results.append(repr(error))
            continue
        place = {gpu_name: "gpu", "cpu": "host"}[y.device.type]
        shares = y.untyped_storage().data_ptr() == x.untyped_storage().data_ptr()
        results.append(f"{place} {'alias' if shares else 'copy'}")
    return tuple(results)


if __name__ == "__main__":
    observed = {expression: observe(expression, "cuda") for expression in {**MOVES, **CUDA_MOVES}}
    Path(sys.argv[1]).write_text(json.dumps(observed))
