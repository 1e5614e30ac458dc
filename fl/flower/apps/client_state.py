"""Stops a Flower app when a site has lost its ``context.state``; see ``fl.aggregation.missing_state`` for run files.

A site that has lost everything cannot tell that from a run's first request. So each reply names the *origin* of the
site's state, which is the request that started it, and the centre remembers the origin of each state that is not empty.
"""

from __future__ import annotations

import json
import threading

from fl.aggregation import missing_state
from fl.errors import JournalError
from fl.journal import events
from fl.journal.app_run import ORIGINS, REPLAY
from fl.journal.event_log import Journal
from fl.link import link_pb2 as link
from fl.protocol.tags import Tag, with_tag
from fl.system.files import write_atomic

_RESET = with_tag("its context.state is missing, so it continues with an empty state", Tag.STATE_RESET)


class ClientStates:
    """The origins of the sites' states in one run. Several threads may call it.

    Args:
        journal: The run's journal, whose recording has the origins that earlier processes saw.
        lock: Guards the journal, which the recorder writes too.
    """

    def __init__(self, journal: Journal, lock: threading.RLock) -> None:
        self._journal = journal
        self._path = journal.directory / REPLAY / ORIGINS
        self._lock = lock
        self._known: dict[str, tuple[str, int]] | None = None
        """By site: the origin, and the number of choices to reset when the site last had that state."""

    def check(self, site: str, stated: link.AppState) -> None:
        """Compare what a reply says about a site's state with its earlier replies, before the app gets the reply.

        Raises:
            MissingStateError: If the site has lost its state, and no user has since chosen to continue without it.
            JournalError: If the stored origins are damaged.
            StorageError: If a write fails.
        """
        with self._lock:
            if self._known is None:
                self._known = self._load()
            state = self._journal.state
            choices = len(state.state_resets)
            known = self._known.get(site)
            if known == (stated.origin, choices) or (known is None and stated.is_empty):
                return
            is_lost = known is not None and known[0] != stated.origin
            if known is not None and is_lost and known[1] >= choices:
                raise missing_state.app_error(state, site)
            if is_lost and _RESET not in state.data_warnings.get(site, ()):
                self._journal.append(events.DataChecked(site=site, warnings=(_RESET,)))
            if is_lost and stated.is_empty:
                del self._known[site]
            else:
                self._known[site] = stated.origin, choices
            if not state.resume_disabled:
                write_atomic(self._path, json.dumps(self._known), sync=self._journal.durable)

    def _load(self) -> dict[str, tuple[str, int]]:
        try:
            stored = json.loads(self._path.read_bytes())
            return {site: (str(origin), int(choices)) for site, (origin, choices) in stored.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, TypeError, AttributeError) as err:
            raise JournalError(f"cannot read {self._path}: {err}", hint="start a new run") from err
