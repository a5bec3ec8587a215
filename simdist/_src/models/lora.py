"""LoRA (Hu et al., arXiv 2106.09685) through Hugging Face PEFT, and the saving of any PEFT model's adapter."""

from __future__ import annotations

import copy
import dataclasses
import json
import sys
import warnings
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, TypeAlias

from pydantic import BeforeValidator, ConfigDict, Field, model_validator
from torch import Tensor, nn

from simdist._src.base.errors import InputError, format_install_command
from simdist._src.base.settings import Coerced, PositiveFloat, PositiveInt, Settings
from simdist._src.models.rng import seed_global_rngs

_SYNONYMS = {"r": "rank", "lora_alpha": "alpha", "lora_dropout": "dropout", "targets": "target_modules"}
_ALL_LINEAR = "all-linear"


class LoRA(Settings):
    """Low-rank adapters on a frozen model; needs the extra ``peft``.

    The keys of PEFT's ``LoraConfig`` also work, such as ``r``, ``bias``, ``use_rslora`` and ``target_parameters``.

    Attributes:
        rank: Rank of each adapter.
        alpha: An adapter's output is scaled by alpha / rank.
        dropout: Dropout probability of an adapter's input.
        target_modules: The layers to adapt: a list of name endings (``[q_proj, v_proj]``), a regular expression for
            whole names, or ``all-linear``, which leaves out the output layer of a transformers model.
        modules_to_save: Name endings of layers that are trained in full and saved with the adapter, such as a new head.
    """

    model_config = ConfigDict(extra="allow")

    rank: PositiveInt = 8
    alpha: PositiveFloat = 8.0
    dropout: Annotated[float, Field(ge=0, lt=1)] = 0.0
    target_modules: tuple[str, ...] | str = _ALL_LINEAR
    modules_to_save: tuple[str, ...] = ()

    @model_validator(mode="before")
    @classmethod
    def _translate_peft_keys(cls, data: Any) -> Any:
        if not isinstance(data, Mapping):
            return data
        return {_SYNONYMS.get(key, key): x for key, x in data.items() if (key, x) != ("modules_to_save", None)}

    @property
    def _keeps_base(self) -> bool:
        """Whether the base model keeps its weights, from which initializations such as PiSSA subtract the adapter."""
        return (self.model_extra or {}).get("init_lora_weights", True) in (True, False, "gaussian", "orthogonal")

    def wrap(
        self, module: nn.Module, seed: int, task_type: str | None = None, revision: str | None = None
    ) -> nn.Module:
        """Freeze ``module``, add the adapters to it, and return it as a ``PeftModel``.

        Args:
            task_type: PEFT's name for the kind of model, such as ``CAUSAL_LM``.
            revision: The base model's revision, for the adapter's configuration.

        Raises:
            InputError: If PEFT is not installed, rejects a setting, or finds no layer for a name.
        """
        try:
            import peft
        except ImportError as error:
            raise InputError(
                f"got workload.lora, but the package {error.name or 'peft'} is not installed; expected the extra "
                f"'peft': {format_install_command('peft')}"
            ) from error
        if _find_peft_model(module) is not None:
            raise InputError("workload.lora: got a model that already has PEFT adapters; expected null")
        targets = self.target_modules
        if isinstance(targets, str) and targets.isidentifier():
            targets = (targets,)
        options = {
            "r": self.rank,
            "lora_alpha": self.alpha,
            "lora_dropout": self.dropout,
            "target_modules": targets if isinstance(targets, str) else list(targets),
            "modules_to_save": list(self.modules_to_save) or None,
            "task_type": task_type,
        }
        extra = {key: x for key, x in (self.model_extra or {}).items() if x is not None}
        _check_keys(extra, [field.name for field in dataclasses.fields(peft.LoraConfig)], task_type)
        layers = dict(module.named_modules())
        _check_names(layers, "modules_to_save", self.modules_to_save)
        try:
            with seed_global_rngs(f"{seed}/lora"), warnings.catch_warnings():
                warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT corrects it for GPT-2's Conv1D
                config = peft.LoraConfig(**(options | copy.deepcopy(extra)))
                wrapped: nn.Module = peft.get_peft_model(
                    module, config, autocast_adapter_dtype=False, revision=revision
                )
        except Exception as error:  # PEFT raises many types for bad values
            given = f": got {extra} for" if extra else ".target_modules: got"
            raise InputError(
                f"workload.lora{given} {self.target_modules!r}, which PEFT rejects "
                f"({' '.join(str(error).split())[:300]}); expected a valid LoraConfig for the layers "
                f"{_list_layers(layers)}"
            ) from error
        if not isinstance(targets, str):
            # PEFT removes the names that it translates, such as those of fused experts.
            kept = _find_peft_model(wrapped).active_peft_config.target_modules or ()
            _check_names(layers, "target_modules", [name for name in targets if name in kept])
        return wrapped


def _check_keys(extra: Mapping[str, Any], known: Sequence[str], task_type: str | None) -> None:
    """Reject unknown keys, and those with which PEFT would import a module, freeze the adapter or change the task."""
    required = {"megatron_config": None, "inference_mode": False, **({"task_type": task_type} if task_type else {})}
    for key, value in extra.items():
        if key not in known:
            nearest = get_close_matches(key, [*LoRA.model_fields, *known], 1, 0)[0]
            raise InputError(
                f"workload.lora: got the key {key!r}; expected one of PEFT's LoraConfig, such as {nearest}"
            )
        if value != required.get(key, value):
            raise InputError(f"workload.lora.{key}: got {value!r}; expected {json.dumps(required[key])}")


def _check_names(layers: Mapping[str, nn.Module], key: str, endings: Sequence[str]) -> None:
    """Reject a name that matches no layer, which PEFT ignores if another one matches."""
    for ending in endings:
        if not any(f".{name}".endswith(f".{ending}") for name in layers):
            raise InputError(
                f"workload.lora.{key}: got {ending!r}; expected a layer of the model: {_list_layers(layers)}"
            )


def _list_layers(layers: Mapping[str, nn.Module]) -> str:
    return ", ".join(dict.fromkeys(name.rpartition(".")[2] for name, x in layers.items() if hasattr(x, "weight")))


def _expand(value: Any) -> Any:
    if isinstance(value, bool):
        return {} if value else None
    return {"rank": value} if isinstance(value, int) else value


#: The type of a workload's ``lora`` field, which also accepts a rank, true or a mapping.
LoRASetting: TypeAlias = Annotated[Coerced[LoRA | None], BeforeValidator(_expand)]


def _find_peft_model(module: nn.Module) -> Any:
    """Return the outermost ``PeftModel``, or model of transformers after ``add_adapter``, in ``module``, if any."""
    if (peft := sys.modules.get("peft")) is None:
        return None
    layers = module.modules()
    return next((x for x in layers if isinstance(x, peft.PeftModel) or vars(x).get("_hf_peft_config_loaded")), None)


def save_adapter(module: nn.Module, folder: Path, base_unchanged: bool) -> None:
    """Write the files that ``PeftModel.from_pretrained`` reads, if ``module`` has an adapter.

    Args:
        base_unchanged: Whether the base has its published weights. If not, PEFT checks for resized embeddings.
    """
    if (model := _find_peft_model(module)) is None:
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # about a base without a published configuration
        model.save_pretrained(str(folder), **({"save_embedding_layers": False} if base_unchanged else {}))


def load_adapter(module: nn.Module, weights: dict[str, Tensor]) -> None:
    """Copy the contents of a saved adapter's weights file into the PEFT model ``module``."""
    import peft

    peft.set_peft_model_state_dict(module, weights)
