"""Operator actions: every state change requested through the API, the dashboard or a command.

There is one module per subject, such as ``runs``, and all share one ``ActionContext``; start at ``context``. Each
action writes its audit log entry in the same transaction as the change. The caller checks the user's role
(``server.api.auth``); the paths and code that a run file names are authorised here (``authorisation``).
"""

from __future__ import annotations

import time
from collections.abc import Callable

from server.actions.context import ActionContext
from server.actions.models import ModelActions
from server.actions.pipelines import PipelineActions
from server.actions.projects import ProjectActions
from server.actions.releases import ReleaseActions
from server.actions.retention import RetentionActions
from server.actions.run_tags import RunTagActions
from server.actions.runs import RunActions
from server.actions.server import ServerActions
from server.actions.sites import SiteActions
from server.actions.uploaded_files import FileActions
from server.actions.users import UserActions
from server.events.hub import EventHub
from server.registry.registrar import Registrar

__all__ = ["Actions"]


class Actions:
    """All operator actions, grouped by subject.

    Args:
        registrar: The site registry, which also provides the store.
        live: Hub to which each change is published.
        poke: Called after a run changes, to wake the scheduler before its next poll.
        now: The clock, for tests.
    """

    def __init__(
        self,
        registrar: Registrar,
        live: EventHub | None = None,
        *,
        poke: Callable[[], None] = lambda: None,
        now: Callable[[], float] = time.time,
    ) -> None:
        context = ActionContext(registrar, live or EventHub(), poke, now)
        self.registrar, self.store, self.home = registrar, context.store, context.home
        self.runs = RunActions(context)
        self.run_tags = RunTagActions(context)
        self.models = ModelActions(context)
        self.sites = SiteActions(context)
        self.users = UserActions(context.store, now=now)
        self.server = ServerActions(context)
        self.retention = RetentionActions(context)
        self.releases = ReleaseActions(context)
        self.projects = ProjectActions(context, self.users)
        self.pipelines = PipelineActions(context)
        self.files = FileActions(context)
