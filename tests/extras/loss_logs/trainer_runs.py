"""Random runs of Hugging Face's Trainer, and the logs that its versions print for them."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass


@dataclass(frozen=True)
class TrainerRun:
    """The arguments of a run. An interval of 0 logs once per epoch, and None never.

    Attributes:
        leftover: what the version does with an epoch's last batches if they do not fill a step: ``drop`` them,
            ``carry`` them into the next epoch, or make a ``step`` of them.
        start: the step of the checkpoint from which training resumed.
        stop: the last step in the log, if that is not the last of the run.
        stops_early: whether the run ends at ``stop``, or only the log.
    """

    examples: int = 8000
    micro_batch: int = 8
    accumulate: int = 1
    epochs: int = 3
    max_steps: int = 0
    logging_steps: int = 10
    eval_steps: int | None = None
    first_step: bool = False
    drop_last: bool = False
    leftover: str = "step"
    version: int = 4
    decay: str = "constant"
    start: int = 0
    stop: int = 0
    stops_early: bool = False

    @property
    def batches(self):
        return (math.floor if self.drop_last else math.ceil)(self.examples / self.micro_batch)

    @property
    def steps_per_epoch(self):
        return (math.ceil if self.leftover == "step" else math.floor)(self.batches / self.accumulate)

    @property
    def total(self):
        return self.max_steps or self.epochs * self.steps_per_epoch

    def compute_epoch(self, step):
        if self.leftover == "carry":
            return step * self.accumulate / self.batches
        epoch, done = divmod(step - 1, self.steps_per_epoch)
        return epoch + min(1, (done + 1) * self.accumulate / self.batches)

    def list_events(self):
        """Return the kind and step of each printed line."""
        last = self.stop or self.total
        per_epoch = self.batches if self.leftover == "carry" else self.steps_per_epoch * self.accumulate
        ends = {epoch * per_epoch // self.accumulate for epoch in range(1, last * self.accumulate // per_epoch + 2)}
        events = set()
        for kind, interval in enumerate((self.logging_steps, self.eval_steps)):
            if interval is not None:
                steps = range(interval, last + 1, interval) if interval else ends | {self.total}
                events |= {(step, not interval, kind) for step in steps}
        if self.first_step and self.logging_steps:
            events.add((1, False, 0))
        if self.eval_steps and self.version == 5:
            events.add((self.total, False, 1))
        lines = [(("loss", "eval_loss")[kind], step) for step, _, kind in sorted(events) if self.start < step <= last]
        return lines + [("train_runtime", last)] * (self.stops_early or not self.stop)

    def get_losses(self, kind):
        return {step: compute_loss(step) for name, step in self.list_events() if name == kind}

    def print_header(self):
        batch = self.micro_batch * self.accumulate
        return [
            "***** Running training *****",
            f"  Num examples = {self.examples:,}",
            *[f"  Num update steps per epoch = {self.steps_per_epoch:,}"] * (self.version == 5),
            f"  Total train batch size (w. parallel, distributed & accumulation) = {batch}",
            f"  Gradient Accumulation steps = {self.accumulate}",
            f"  Total optimization steps = {self.total:,}",
            *[f"  Continuing training from global step {self.start}"] * bool(self.start),
        ]

    def print_bar(self, step):
        return f"{100 * step // self.total:3}%|##  | {step}/{self.total} [00:01<00:01,  9.00it/s]"

    def print_row(self, kind, step):
        epoch = self.compute_epoch(step)
        left = 1 - (step - (self.version == 5)) / self.total
        rate = {"constant": 1, "linear": left, "cosine": math.sin(math.pi * left / 2) ** 2}[self.decay]
        row = {kind: compute_loss(step), "learning_rate": 1e-4 * rate, "epoch": round(epoch, 2)}
        if self.version == 5:
            row |= {"learning_rate": f"{1e-4 * rate:.4g}", "epoch": f"{epoch:.4g}"}
        return str(row)

    def print_log(self, style="header"):
        """Return the output with the ``header``, with progress ``bars``, or with rows ``buffered`` until the end."""
        events = self.list_events()
        if style == "header":
            lines = self.print_header() + [self.print_row(*event) for event in events]
        elif style == "bars":  # A fast run's bar is not drawn in every step.
            lines = [x for e in events for x in (self.print_bar(e[1] - 1), self.print_row(*e), self.print_bar(e[1]))]
        else:
            last = self.print_bar(self.stop or self.total)
            lines = [self.print_bar(0), last, *(self.print_row(*event) for event in events), last]
        return "\n".join(lines) + "\n"


def compute_loss(step):
    return round(1 + 100 / (step + 10), 9)


def draw_run(seed):
    """Return a run with between 2 and about 300 training losses, at intervals that need not be round."""
    rng = random.Random(seed)
    while True:
        version = rng.choice([4, 4, 5])
        interval = rng.choice([0, 1, 5, 10, 50, 100, 500, rng.randint(2, 600)])
        settings = {
            "examples": int(10 ** rng.uniform(2.5, 7)),
            "micro_batch": rng.choice([1, 4, 8, 24]),
            "accumulate": rng.choice([1, 1, 2, 3, 8]),
            "epochs": rng.choice([1, 1, 2, 3, 10]),
            "max_steps": rng.choice([0, 0, 0, 1000, rng.randint(20, 5000)]),
            "logging_steps": interval,
            "eval_steps": rng.choice([None, None, 0, interval, 5 * interval, rng.randint(20, 2000)]),
            "first_step": rng.random() < 0.2,
            "drop_last": rng.random() < 0.2,
            "leftover": "step" if version == 5 else rng.choice(["drop", "carry", "step"]),
            "version": version,
            "decay": rng.choice(["constant", "linear", "cosine"]),
        }
        run = TrainerRun(**settings)
        if run.total > 20 and rng.random() < 0.4:
            settings["stop"] = rng.randint(10, min(run.total - 1, 300 * interval or math.inf))
            if run.eval_steps and run.eval_steps < settings["stop"] < 0.9 * run.total and rng.random() < 0.5:
                settings["stop"] -= settings["stop"] % run.eval_steps
                settings["stops_early"] = True
        if rng.random() < 0.1 and run.leftover != "carry":
            settings["start"] = rng.randrange(settings.get("stop", run.total))
        run = TrainerRun(**settings)
        shortest = min(x or run.steps_per_epoch for x in (interval, run.eval_steps or interval, 0))
        if (run.stop or run.total) < 300 * shortest and len(run.get_losses("loss")) > 1:
            return run
