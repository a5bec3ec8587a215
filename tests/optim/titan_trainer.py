"""A small Llama in torchtitan's own trainer. It has no CPU mode, so a mock answers its questions about the GPU."""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from unittest.mock import Mock

import torch
import torch.distributed as dist
from torchtitan.tools import utils

from tests.optim.trainer_checks import BATCH, SAVED_STEP, STEPS, VOCABULARY, draw_batch, load_snippet

utils.device_type = "cpu"
utils.device_module = Mock(spec=[*dir(torch.cuda)], device_count=lambda: 4, memory_stats=lambda _: defaultdict(int))
utils.device_module.get_device_name.return_value = "H100"
utils.device_module.get_device_properties.return_value.total_memory = 2**30

from torchtitan.components.dataloader import BaseDataLoader  # noqa: E402
from torchtitan.config import Configurable  # noqa: E402
from torchtitan.distributed import utils as distributed_utils  # noqa: E402
from torchtitan.models.common.attention import ScaledDotProductAttention  # noqa: E402
from torchtitan.models.llama3.config_registry import llama3_debugmodel  # noqa: E402

distributed_utils.set_pg_timeouts = lambda **_: None


class Batches(BaseDataLoader):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, **_):
        self.step = 0

    def __iter__(self):
        while True:
            self.step += 1
            tokens, targets = draw_batch(dist.get_rank(), self.step)
            yield {"input": tokens}, targets

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]


class Tokenizer(Configurable):
    @dataclass(kw_only=True, slots=True)
    class Config(Configurable.Config):
        pass

    def __init__(self, config, **_):
        pass


def configure_model():
    config = llama3_debugmodel()
    model = config.model_spec.model
    model.layers = model.layers[:1]
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = VOCABULARY
    # FlexAttention has no backward pass on a CPU.
    model.layers[0].attention.inner_attention = ScaledDotProductAttention.Config()
    return config


def make_model():
    model = configure_model().model_spec.model.build()
    model.init_weights()
    return model


def train_in_torchtitan(folder, resumes, replicas):
    config = configure_model()
    config.optimizer = load_snippet("OrthDionContainer", "constant recipe").Config()
    config.dataloader = Batches.Config()
    config.tokenizer = Tokenizer.Config()
    config.dump_folder = str(folder)
    config.debug.seed = 0
    config.parallelism.data_parallel_replicate_degree = replicas
    config.parallelism.spmd_backend = "partial_dtensor"  # the default needs a later torch
    config.training.local_batch_size = BATCH
    config.training.seq_len = 8
    config.training.steps = STEPS
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.checkpoint.enable = True
    config.checkpoint.interval = SAVED_STEP
    config.checkpoint.load_step = SAVED_STEP if resumes else -1
    trainer = config.build()
    for module in trainer.model_parts[0].modules():
        if isinstance(module, torch.distributed.fsdp.FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale while it reduces
    trainer.train()
    trainer.close()


TRAINERS = {"torchtitan": partial(train_in_torchtitan, replicas=2)}
