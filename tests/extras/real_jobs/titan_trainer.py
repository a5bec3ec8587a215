"""A small Llama in torchtitan's own trainer. It has no CPU mode, so a mock answers its questions about the GPU."""

import sys
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from unittest.mock import MagicMock, Mock

import torch
import torch.distributed as dist
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torchtitan.tools import utils

from tests.extras.real_jobs.trainer_checks import BATCH, SAVED_STEP, STEPS, VOCABULARY, draw_batch, load_snippet

utils.device_type = "cpu"
utils.device_module = Mock(spec=[*dir(torch.cuda)], device_count=lambda: 4, memory_stats=lambda _: defaultdict(int))
utils.device_module.get_device_name.return_value = "H100"
utils.device_module.get_device_properties.return_value.total_memory = 2**30
sys.modules["torchtitan.models.common.attn_gym"] = MagicMock()  # GPU kernels of linear attention, which Llama lacks

from torchtitan.components.checkpointer import CheckpointManager  # noqa: E402
from torchtitan.components.data.loader import BaseDataLoader  # noqa: E402
from torchtitan.components.data.types import TokenizedTrainingMicrobatch  # noqa: E402
from torchtitan.components.loss import CrossEntropyLoss  # noqa: E402
from torchtitan.config import Configurable  # noqa: E402
from torchtitan.distributed import utils as distributed_utils  # noqa: E402
from torchtitan.models.common.attention import InnerAttention  # noqa: E402
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel  # noqa: E402

CONTEXT = 8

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
            yield TokenizedTrainingMicrobatch(
                input=tokens.flatten(),
                labels=targets.flatten(),
                positions=list_positions(tokens),
                padding_mask=torch.zeros(tokens.numel(), dtype=torch.bool),
                loss_token_counts=torch.tensor(tokens.numel()),
                routing_token_counts=torch.tensor([tokens.numel()]),
            )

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


class Attention(InnerAttention):
    """Causal attention on packed sequences of equal length. torchtitan's kernels have no backward pass on a CPU."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, *projections, **_):
        batched = [x.unflatten(0, (-1, CONTEXT)).transpose(1, 2) for x in projections]
        return torch.nn.functional.scaled_dot_product_attention(*batched, is_causal=True).transpose(1, 2).flatten(0, 1)


def list_positions(tokens):
    return torch.arange(CONTEXT, device=tokens.device).repeat(len(tokens))


def configure_model():
    config = llama3_debugmodel(CONTEXT)
    model = config.model
    model.layers = model.layers[:1]
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = VOCABULARY
    model.layers[0].attention.inner_attention = Attention.Config()
    load_snippet("separate_projections", "constant recipe")(model)
    return config


def make_model():
    model = configure_model().model.build()
    model.init_states()
    model.register_forward_pre_hook(lambda _, args: (args[0].flatten(), list_positions(args[0])))
    model.register_forward_hook(lambda _, args, logits: logits.unflatten(0, (-1, CONTEXT)))
    return model


def train_in_torchtitan(folder, resumes, replicas):
    config = configure_model()
    config.optim.optimizer = load_snippet("OrthDionContainer", "constant recipe").Config()
    config.dataloader = Batches.Config()
    config.tokenizer = Tokenizer.Config()
    config.dump_folder = str(folder)
    config.debug.seed = 0
    config.parallelism.data_parallel_replicate_degree = replicas
    config.loss = CrossEntropyLoss.Config(global_vocab_size=VOCABULARY)
    config.training.num_tokens_per_microbatch_per_dp_rank = BATCH * CONTEXT
    config.training.steps = STEPS
    config.training.disable_accelerator_graphs = True
    config.precision.param_dtype = "float32"
    config.checkpointer = CheckpointManager.Config(interval=SAVED_STEP, load_step=SAVED_STEP if resumes else -1)
    _clear_sharding_prop_cache()  # it would return the meshes of the previous trainer
    trainer = config.build()
    for module in trainer.engine.model_parts[0].modules():
        if isinstance(module, torch.distributed.fsdp.FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale while it reduces
    with torch.compiler.set_stance("force_eager"):  # the mode that counts bytes cannot be compiled
        trainer.train()
    trainer.close()


TRAINERS = {"torchtitan": partial(train_in_torchtitan, replicas=2)}
