"""A small Llama in transformers' Trainer, Accelerate and Lightning. Each function returns this rank's losses."""

from functools import partial

import torch.distributed as dist
import transformers
from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin, ParallelismConfig
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from tests.extras.real_jobs.trainer_checks import (
    BATCH,
    SAVED_STEP,
    STEPS,
    compute_loss,
    draw_batch,
    load_snippet,
    make_llama,
)


def select_hsdp(trainer):
    """Set what a configuration with two replicas of two shards sets on GPUs. Accelerate does not do so on CPUs."""
    state = trainer.accelerator.state
    state.distributed_type = DistributedType.FSDP
    state.fsdp_plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2,
        auto_wrap_policy="transformer_based_wrap",
        cpu_ram_efficient_loading=False,
        state_dict_type="SHARDED_STATE_DICT",
    )
    state.parallelism_config = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
    state.device_mesh = state.parallelism_config.get_device_mesh("cpu")
    trainer.is_fsdp_enabled = True


def train_in_trainer(folder, resumes, method="recipe", shards=1):
    losses = []

    def record_loss(output, labels, num_items_in_batch):
        loss = compute_loss(output, labels)
        losses.append(loss.item())
        return loss

    batches = [draw_batch(rank, step) for step in range(1, STEPS + 1) for rank in range(dist.get_world_size())]
    examples = [{"input_ids": x, "labels": y} for batch in batches for x, y in zip(*batch, strict=True)]
    arguments = transformers.TrainingArguments(
        folder,
        use_cpu=True,
        max_steps=STEPS,
        save_steps=SAVED_STEP,
        per_device_train_batch_size=BATCH,
        train_sampling_strategy="sequential",
        average_tokens_across_devices=False,
        max_grad_norm=0,
        disable_tqdm=True,
    )
    trainer = load_snippet("OrthDionTrainer", method)(
        make_llama(), arguments, train_dataset=examples, compute_loss_func=record_loss
    )
    if shards > 1:
        select_hsdp(trainer)
    trainer.train(str(folder / f"checkpoint-{SAVED_STEP}") if resumes else None)
    return losses


def train_in_accelerate(folder, resumes, method="recipe"):
    accelerator = Accelerator(cpu=True)
    model, optimizer, scheduler = load_snippet("prepare", method)(accelerator, make_llama(), STEPS)
    if resumes:
        accelerator.load_state(folder)
    losses = []
    for step in range(resumes * SAVED_STEP + 1, STEPS + 1):
        tokens, targets = draw_batch(dist.get_rank(), step)
        loss = compute_loss(model(tokens), targets)
        losses.append(loss.item())
        accelerator.backward(loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if step == SAVED_STEP:
            load_snippet("save", method)(accelerator, optimizer, folder)
    return losses


def train_in_lightning(folder, resumes, method="recipe"):
    losses = []

    class LanguageModel(load_snippet("OrthDionModule", method)):
        def __init__(self):
            super().__init__()
            # The parameters keep their names, which key the random streams.
            llama = make_llama()
            self.model = llama.model
            self.lm_head = llama.lm_head

        def training_step(self, batch):
            tokens, targets = draw_batch(self.global_rank, self.global_step + 1)
            loss = compute_loss(self.lm_head(self.model(tokens).last_hidden_state), targets)
            losses.append(loss.item())
            return loss

        def validation_step(self, batch):
            first, second = self.all_gather(self.lm_head.weight[0, 0])
            assert first == second

    trainer = load_snippet("AveragingTrainer", method)(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy="ddp",
        max_steps=STEPS,
        callbacks=ModelCheckpoint(folder, "{step}", save_top_k=-1),
        logger=False,
        enable_progress_bar=False,
    )
    epoch = DataLoader(range(SAVED_STEP * dist.get_world_size()))
    trainer.fit(LanguageModel(), epoch, epoch, ckpt_path=folder / f"step={SAVED_STEP}.ckpt" if resumes else None)
    return losses


TRAINERS = {
    "transformers": train_in_trainer,
    "accelerate": train_in_accelerate,
    "lightning": train_in_lightning,
    "transformers with muloco": partial(train_in_trainer, method="muloco"),
    "lightning with muloco": partial(train_in_lightning, method="muloco"),
    "transformers with buckets": partial(train_in_trainer, method="buckets"),
    "accelerate with buckets": partial(train_in_accelerate, method="buckets"),
    "lightning with buckets": partial(train_in_lightning, method="buckets"),
    "transformers with buckets under HSDP": partial(train_in_trainer, method="buckets", shards=2),
    "transformers under HSDP": partial(train_in_trainer, shards=2),
    "transformers with muloco under HSDP": partial(train_in_trainer, method="muloco", shards=2),
}
