"""Tasks: the learning problem of a run, and its local training at one site.

``base`` defines ``Task``, and ``shards`` has the helpers with which a task splits its data. Each subpackage is one
subject; ``.importlinter`` has the order of their imports. torch is imported only when it is needed.
"""

from fl.tasks import hub as hub
from fl.tasks.base import Site, Task
from fl.tasks.export.serving import Input, ServingModule
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.site import current_site
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.interface.variables import StrategyVariables
from fl.tasks.registry import available, create
from fl.tasks.trainer.parameters import load_model

__all__ = [
    "Input",
    "ServingModule",
    "Site",
    "SiteState",
    "StrategyVariables",
    "Task",
    "TrainingConfig",
    "TrainingHook",
    "available",
    "create",
    "current_site",
    "load_model",
]
