"""Trains one linear layer for four updates of two micro-batches, with the framework that the argument names."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

WIDTH, STEPS, ACCUMULATE = 32, 4, 2
DATA = [{"x": torch.ones(WIDTH)}] * (2 * STEPS * ACCUMULATE)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH, bias=False)

    def forward(self, x):
        return {"loss": self.layer(x).square().mean()}


def use_trainer():
    from transformers import Trainer, TrainingArguments

    batch = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": ACCUMULATE}
    args = TrainingArguments("out", max_steps=STEPS, ddp_find_unused_parameters=False, report_to=[], **batch)
    Trainer(Model(), args, train_dataset=DATA).train()


def use_accelerate():
    from accelerate import Accelerator

    accelerator, model = Accelerator(gradient_accumulation_steps=ACCUMULATE), Model()
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), DataLoader(DATA))
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


def use_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    trainer = lightning.Trainer(devices=2, max_steps=STEPS, accumulate_grad_batches=ACCUMULATE, logger=False)
    trainer.fit(Module(), DataLoader(DATA))


if __name__ == "__main__":
    globals()[f"use_{sys.argv[1]}"]()
