"""What the code of a simulated worker can request: collectives on mesh axes, messages and compute."""

from simdist._src.base.settings.registry import export_lazily
from simdist._src.worker.program import Axis, Handle, Mesh, MeshShape, StepPattern, Worker, together

__all__ = ["Axis", "Handle", "Mesh", "MeshShape", "StepPattern", "Worker", "together"]

export_lazily(__name__)
