"""The public names of ``fl._notify.chat``."""

from __future__ import annotations

from fl._notify.chat import as_slack as as_slack
from fl._notify.chat import as_teams as as_teams
