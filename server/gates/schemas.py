"""Predicts whether sites would refuse a model's release because its schema differs from the one that they serve.

The centre neither exports models nor parses artifacts, so a schema is derived from the model's run file and header.
That of a custom task or a Flower app is known only to its code, which the centre never imports.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from pathlib import Path

from sqlalchemy.orm import Session

from fl.arrays import ArrayFile
from fl.config.task_specs import ANALYSES
from fl.predict import compatibility
from fl.predict.manifest import Manifest
from fl.runfile import options
from fl.system.text import join_names
from fl.tasks import registry
from fl.workflows import standardisation
from server.gates import plan
from server.gates.queries import TrainedModel
from server.home import Home
from server.store import releases
from server.views.model.releases import release_row


def refusal(session: Session, home: Home, project: str, alias: str, model: int, sites: Collection[str]) -> str:
    """Describe why one of ``sites``, or of all sites if it is empty, would refuse a model; empty if none would."""
    if not (subscribers := releases.subscribers(session, project, alias)):
        return ""
    live = [row for row in releases.history(session, project, alias) if row.state not in releases.ENDED]
    declared = next((row.number for row in live if release_row(row).has_new_schema), 0)
    served: dict[int, list[str]] = defaultdict(list)
    for site, report in subscribers:
        if not sites or site.id in sites:
            assigned = next((row for row in live if releases.reaches(row, site.id)), None)
            # The next release repeats the declaration for a site that has yet to accept it.
            models = {row.model for row in live if row is assigned or row.number == report.active >= declared}
            for number in models - {model}:
                served[number].append(site.id)
    if not served or (new := schema_of(plan.load_model(session, home, model))) is None:
        return ""
    for number, names in served.items():
        old = schema_of(plan.load_model(session, home, number))
        if old and (difference := compatibility.difference(old, new)):
            return f"{join_names(names)} would refuse it in place of model {number}, because {difference}"
    return ""


def schema_of(model: TrainedModel) -> Manifest | None:
    """Return what ``compatibility`` compares of a model's export; ``None`` if the centre cannot know it."""
    from fl.analyses import manifest
    from fl.tasks.builtin import schemas

    table = {} if model.row.app else dict(model.run_file["task"])
    if (name := table.get("name")) not in registry.BUILT_IN:
        return None
    if name in ANALYSES and ANALYSES[name].has_model:
        tensors: Collection[str] = ()
        if Path(model.row.path).is_file():
            with ArrayFile(Path(model.row.path)) as file:
                tensors = list(file.arrays())
        return manifest.manifest_of(registry.create(name, options(table)), name, tensors)  # type: ignore[arg-type]
    agreed = {}
    if Path(model.row.path).is_file():
        with ArrayFile(Path(model.row.path)) as file:
            agreed = standardisation.of_model(file)
    elif "found" in (model.run_file.get("data") or {}).values():  # a backup has only the models with an alias
        return None
    return schemas.schema_of(name, options(table), agreed)
