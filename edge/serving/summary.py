"""The state of the site's model server and its models, for the owner's commands."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from edge.home import Home
from edge.serving import overview
from edge.serving.overview import ModelOverview
from edge.serving.servers import read_server_file, url_of


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServingSummary:
    """The model server and the models that it serves."""

    url: str
    token_file: str | None
    servers: int
    problem: str
    models: Sequence[ModelOverview]

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON output, in which each model has the fields of ``served`` as its own."""
        found = dataclasses.asdict(self)
        found["models"] = [
            model.pop("served") | model | {key: list(model[key]) for key in ("features", "events")}
            for model in found["models"]
        ]
        return found


def serving_summary(home: Home, *, is_running: bool) -> ServingSummary | None:
    """Return the summary, or ``None`` if the site serves nothing."""
    site, found, server = home.site(), overview.read(home), read_server_file(home)
    if not found.models:
        return None
    is_external = bool(site.serving.servers)
    if not is_running:
        problem = "the site is not running; start it with fl site run"
    else:
        problem = server.problem or ("" if found.servers else "no model server answers")
    return ServingSummary(
        url=server.url or url_of(site.serving),
        token_file=None if is_external else str(home.serving_token(site)),
        servers=found.servers if is_running else 0,
        problem=problem,
        models=found.models,
    )
