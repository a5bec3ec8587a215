"""What three gloo ranks observe of DiLoCo jobs: the replicas' mean, DDP's messages and consolidated states."""

import copy
import warnings

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import simdist
from simdist._src.extras.real_jobs.local_updates import LocalUpdateOptimizer
from simdist.optim import build_optimizer
from tests.extras.real_jobs.rank_checks import catch_error
from tests.extras.real_jobs.scenario_checks import ADAMW, make_model
from tests.extras.real_jobs.trainer_checks import compute_loss, draw_batch


class CollectiveSizes(TorchDispatchMode):
    """Lists the bytes of the buffers of each collective, including DDP's own."""

    def __init__(self):
        super().__init__()
        self.sizes = []

    def __torch_dispatch__(self, operator, types, arguments=(), options=None):
        if operator.name().startswith("c10d::"):
            self.sizes.append(sum(x.nbytes for x in tree_leaves(arguments) if isinstance(x, torch.Tensor)))
        return operator(*arguments, **options or {})


class Job:
    """DiLoCo with rounds of three steps, on a model whose buffer is its rank."""

    def __init__(self, group, steps=100):
        self.module = make_model()
        self.module.register_buffer("rank", torch.zeros(()))
        self.model = DistributedDataParallel(self.module, process_group=group, find_unused_parameters=True)
        self.module.rank += dist.get_rank()
        schedule = {"name": "diloco", "every": 3}
        scenario = simdist.Scenario(workload={"name": "teacher"}, optimizer=ADAMW, schedule=schedule, dtype="float64")
        settings = {"steps": steps, "mesh.replicas": group.size()}
        self.optimizer, self.scheduler = build_optimizer(scenario, self.model, settings)

    def read(self):
        return parameters_to_vector([*self.module.parameters(), self.module.rank]).detach()

    def train(self, steps):
        for _ in range(steps):
            tokens, targets = draw_batch(dist.get_rank(), 1)
            compute_loss(self.model(tokens), targets).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self.read()

    def warns_when_saved(self):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            self.model.state_dict()
        return bool(caught)

    def consolidate(self):
        with CollectiveSizes() as recorded:
            self.optimizer.consolidate_state_dict()
        self.largest_buffer = max(recorded.sizes)
        return self.optimizer.state_dict()


class InheritingWrapper(LocalUpdateOptimizer):
    """Wraps an optimizer as Lightning and Fabric do, without their slow import."""

    def __init__(self, optimizer):
        self._optimizer = optimizer

    def __getattr__(self, name):
        return getattr(self._optimizer, name)


def share(value):
    values = [copy.deepcopy(value)]
    dist.broadcast_object_list(values)
    return values[0]


def check_mean():
    job = Job(dist.group.WORLD)
    with CollectiveSizes() as local:
        found = {"own": job.train(2), "local collectives": local.sizes, "warned": [job.warns_when_saved()]}
    with job.optimizer.average_replicas(), job.optimizer.average_replicas():
        found["mean"] = job.read()
        found["warned"].append(job.warns_when_saved())
        found["step in context"] = catch_error(job.optimizer.step)
        state = job.optimizer.state_dict()
    found["warned"].append(job.warns_when_saved())
    found["restored"] = job.read()
    resumed = Job(dist.group.WORLD)
    resumed.optimizer.load_state_dict(state)
    found["resumed"] = resumed.read()
    job.train(1)
    short = Job(dist.group.WORLD, steps=2)
    found["final"] = short.train(2)
    found["warned"] += [job.warns_when_saved(), short.warns_when_saved()]
    job.optimizer = torch.optim.SGD(job.model.parameters(), lr=0.1)
    return found | {"after handover": job.train(3)}


def check_wrapper():
    job = Job(dist.group.WORLD)
    wrapper = InheritingWrapper(job.optimizer)
    job.train(2)
    with wrapper.average_replicas():
        wrapper.consolidate_state_dict()
        state = share(job.optimizer.state_dict())
    resumed = Job(dist.group.WORLD)
    resumed.optimizer.load_state_dict(state)
    job.train(1)
    return {"resumed from wrapper": resumed.read(), "bytes of wrapper": wrapper.sent_bytes}


def check_first_overflow():
    job = Job(dist.group.WORLD)
    scaler = torch.amp.GradScaler("cpu")
    tokens, targets = draw_batch(dist.get_rank(), 1)
    positions = []
    for factor in (torch.inf if dist.get_rank() else 1, 1):
        scaler.scale(factor * compute_loss(job.model(tokens), targets)).backward()
        scaler.step(job.optimizer)
        scaler.update()
        job.optimizer.zero_grad()
        job.scheduler.step()
        positions.append(job.scheduler.last_epoch)
    return {"schedule after overflow": positions}


def check_other_count(pair):
    job = Job(dist.group.WORLD)
    job.train(2)
    within = share(job.consolidate())
    job.train(1)
    found = {"of three": share(job.consolidate()), "largest buffer": job.largest_buffer}
    of_two = None
    if dist.get_rank() < 2:
        fewer = Job(pair)
        found["fewer within a round"] = catch_error(lambda: fewer.optimizer.load_state_dict(within))
        fewer.optimizer.load_state_dict(found["of three"])
        of_two = fewer.consolidate()
    more = Job(dist.group.WORLD)
    more.optimizer.load_state_dict(share(of_two))
    return found | {"of three again": more.optimizer.state_dict()}


def run_checks(pair):
    return check_mean() | check_wrapper() | check_first_overflow() | check_other_count(pair)
