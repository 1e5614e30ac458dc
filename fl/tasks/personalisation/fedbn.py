"""FedBN (Li et al. 2021, "FedBN: Federated Learning on Non-IID Features via Local Batch Normalization").

Each site keeps its own normalisation layers, with their scale, shift and running statistics. The other layers are
aggregated. The paper covers batch normalisation; torch's other normalisation layers are treated in the same way.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.personalisation.base import Method

if TYPE_CHECKING:
    from torch import nn


class FedBN(Method):
    """Keeps the normalisation layers local. Frozen ones stay frozen."""

    def local_tensors(self, task: Task, model: nn.Module, shared: Sequence[str]) -> Collection[str]:
        from torch import nn
        from torch.nn.modules.batchnorm import _NormBase

        kinds = _NormBase, nn.GroupNorm, nn.LayerNorm, nn.RMSNorm
        layers = {name for name, layer in model.named_modules(remove_duplicate=False) if isinstance(layer, kinds)}
        local = [name for name in shared if name.rpartition(".")[0] in layers]
        if not local:
            raise TaskError(
                'personalisation.method is "fedbn", but the model has no normalisation layer that the sites share',
                hint='add batch normalisation, such as task.normalisation = "batch"; or use the method "fedper"',
                public=True,
            )
        return local
