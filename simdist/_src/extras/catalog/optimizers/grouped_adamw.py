"""AdamW with two parameter groups: a baseline with as many learning rates as Muon and Dion."""

from __future__ import annotations

from simdist._src.training.optimizers.adamw import AdamWBase
from simdist._src.training.optimizers.base import Rule, optimizers
from simdist._src.training.optimizers.spectral import AuxiliarySetting, make_default_auxiliary


@optimizers.register("grouped_adamw")
class GroupedAdamW(AdamWBase):
    """AdamW with one parameter group for hidden matrices and another for embeddings, head and vectors.

    Every matrix optimizer has a second learning rate for the remaining parameters. Part of its gain over ``adamw``,
    which has a single learning rate, comes from that extra hyperparameter. This baseline controls for it.

    Paper: arXiv 1711.05101.

    Bytes: None.

    Checked against: Two separate runs of ``adamw`` (``tests/training/optimizers/test_param_groups.py``).

    Attributes:
        auxiliary: AdamW for embeddings, head and vectors. Its ``lr`` follows this optimizer's unless it is set.
            ``name`` also selects ``sgd`` or ``lion``. For a schedule's ``outer`` or ``server`` optimizer, the default
            is that schedule's own SGD.
    """

    name: str = "grouped_adamw"
    auxiliary: AuxiliarySetting = make_default_auxiliary()

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" else self.auxiliary
