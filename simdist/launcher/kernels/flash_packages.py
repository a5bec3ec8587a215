"""The modules from which scripts get FlashAttention."""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, NoReturn

from torch.nn.attention import varlen

from simdist.errors import ProgramError
from simdist.launcher.kernels import flash_layers
from simdist.launcher.kernels.flash_attention import attend_packed, build_flash_functions
from simdist.launcher.kernels.fused_layers import fuse_operators
from simdist.launcher.kernels.importer import StandInDistribution, StandInFinder
from simdist.launcher.rank.context import RankContext

#: The releases whose interfaces the stand-ins have.
_RELEASES = {2: "2.8.3", 3: "3.0.0"}
_HUB_NOTE = "layers ran in plain PyTorch instead of with kernels from the Hugging Face Hub, which may need less memory"
_HUB_REPOSITORY = re.compile(r"/flash-att(?:n|ention)-?([23]?)$")


def provide_flash_attention(context: RankContext, finder: StandInFinder) -> None:
    """Provide both versions as packages and through Hugging Face's ``kernels``, and replace torch's ``varlen_attn``."""
    versions = {
        version: {**build_flash_functions(context, version), "__version__": release, "__getattr__": _defer_failure}
        for version, release in _RELEASES.items()
    }
    padding = (flash_layers.index_first_axis, flash_layers.pad_input, flash_layers.unpad_input)
    normalize = fuse_operators(flash_layers.layer_norm_fn)
    finder.contents |= {
        **dict.fromkeys(("flash_attn", "flash_attn.flash_attn_interface"), versions[2]),
        **dict.fromkeys(("flash_attn_interface", "flash_attn_3", "flash_attn_3.flash_attn_interface"), versions[3]),
        **{f"flash_attn.{package}": {} for package in ("layers", "ops", "ops.triton")},
        "flash_attn.bert_padding": {function.__name__: function for function in padding},
        "flash_attn.layers.rotary": {"apply_rotary_emb": fuse_operators(flash_layers.apply_rotary_emb)},
        "flash_attn.ops.triton.layer_norm": {
            "layer_norm_fn": normalize,
            "rms_norm_fn": partial(normalize, is_rms_norm=True),
        },
    }
    vars(varlen)["varlen_attn"] = partial(attend_packed, context)
    finder.distributions += [
        StandInDistribution("flash_attn", _RELEASES[2], "flash_attn"),
        StandInDistribution("flash_attn_3", _RELEASES[3], "flash_attn_interface"),
    ]
    finder.patches["flash_attn"] = lambda module: importlib.import_module("flash_attn.flash_attn_interface")
    finder.patches["kernels"] = partial(_patch_hub, context, versions)


def _defer_failure(name: str) -> Callable[..., NoReturn]:
    """Return a function that has no stand-in. Libraries import such functions even if they only train."""
    if "flash_attn" not in name or name.endswith("interface"):
        raise AttributeError(name)

    def fail(*args: Any, **kwargs: Any) -> NoReturn:
        raise ProgramError(f"{name} needs a real CUDA device; only the flash_attn_*func functions have stand-ins")

    return fail


def _patch_hub(context: RankContext, versions: dict[int, dict[str, Any]], hub: Any) -> None:
    original = dict(vars(hub))

    def get_kernel(repo_id: str, *args: Any, **kwargs: Any) -> Any:
        if not (found := _HUB_REPOSITORY.search(repo_id)):
            return original["get_kernel"](repo_id, *args, **kwargs)
        module = ModuleType(repo_id)
        vars(module).update(versions[int(found[1] or 2)], flash_attn_interface=module)
        return module

    def has_kernel(repo_id: str, *args: Any, **kwargs: Any) -> bool:
        return bool(_HUB_REPOSITORY.search(repo_id) or original["has_kernel"](repo_id, *args, **kwargs))

    def kernelize(model: Any, **options: Any) -> Any:
        context.notes.setdefault(_HUB_NOTE)
        return model

    vars(hub).update(kernelize=kernelize, get_kernel=get_kernel, has_kernel=has_kernel)
