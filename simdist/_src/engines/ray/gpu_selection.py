"""Selection of the GPU that Ray has assigned to an actor or a task."""

from __future__ import annotations

import os

import torch


def select_assigned_gpu() -> None:
    """Make Ray's GPU the current device. Ray normally hides the others, but a cluster can turn that off."""
    if torch.cuda.device_count() < 2:
        return
    import ray

    if assigned := ray.get_gpu_ids():
        # Ray names a GPU as CUDA_VISIBLE_DEVICES does, whereas torch counts the visible ones.
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        torch.cuda.set_device(visible.split(",").index(str(assigned[0])) if visible else int(assigned[0]))
