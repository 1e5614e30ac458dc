"""Change a run's tags and note. Both are stored only at the centre: neither is in the journal or sent to a site."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterable

from fl.errors import InputError
from server.actions.context import ActionContext
from server.store import audit
from server.store.audit import Actor
from server.views.page import Visible, find_run
from server.views.run.run_tags import MAX_NOTE_LENGTH, MAX_TAGS, TagsAndNote, normalise_tags

_BIDI_CONTROLS = re.compile("[\u202a-\u202e\u2066-\u2069]")


class RunTagActions:
    """Actions on the tags and notes of runs."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context

    def edit(
        self,
        actor: Actor,
        name: str,
        *,
        add: Iterable[str] = (),
        remove: Iterable[str] = (),
        note: str | None = None,
        visible: Visible = None,
    ) -> TagsAndNote:
        """Add and remove tags, and replace the note. A call that changes nothing is not audited.

        Args:
            actor: The user.
            name: The run's name or number.
            add: Tags to add, unless the run has them.
            remove: Tags to remove, if the run has them.
            note: The new note; empty to remove it, ``None`` to keep it.
            visible: Projects whose runs the user may change.

        Raises:
            InputError: If a tag or the note is invalid, or the run would have too many tags.
            NotFoundError: If there is no such run, or it is not visible.
        """
        added, removed = set(normalise_tags(add)), set(normalise_tags(remove))
        if both := added & removed:
            raise InputError(f"the tag {min(both)} is both added and removed")
        note = None if note is None else check_note(note)
        with self._context.store.write() as session:
            run = find_run(session, name, visible)
            before = {"tags": run.tag_list, "note": run.note}
            run.tags = stored_tags({*run.tag_list, *added} - removed)
            run.note = run.note if note is None else note
            after = {"tags": run.tag_list, "note": run.note}
            changed = [key for key in after if after[key] != before[key]]
            for key in changed:
                action = "run.tag" if key == "tags" else "run.note"
                audit.append(session, actor, action, run.name, before={key: before[key]}, after={key: after[key]})
            result, project, state = TagsAndNote(run.name, tuple(run.tag_list), run.note), run.project, run.state
        if changed:
            self._context.publish("run", result.name, project, state=state)
        return result


def stored_tags(tags: Iterable[str]) -> str:
    """Validate a run's tags, and return the value of ``Run.tags``.

    Raises:
        InputError: If a tag is invalid, or there are too many.
    """
    valid = normalise_tags(tags)
    if len(valid) > MAX_TAGS:
        raise InputError(f"the run would have {len(valid)} tags, but the limit is {MAX_TAGS}", hint="use fewer tags")
    return json.dumps(valid)


def check_note(note: str) -> str:
    """Validate a note, and return it with Unix line endings and without surrounding white space.

    Raises:
        InputError: If it is too long, or has a control character that could change how a terminal shows it.
    """
    note = note.replace("\r\n", "\n").strip()
    if len(note) > MAX_NOTE_LENGTH:
        raise InputError(f"the note has {len(note)} characters, but the limit is {MAX_NOTE_LENGTH}", hint="shorten it")
    for position, letter in enumerate(note, 1):
        if letter not in "\n\t" and (unicodedata.category(letter) in ("Cc", "Cs") or _BIDI_CONTROLS.match(letter)):
            raise InputError(
                f"the note has the control character U+{ord(letter):04X} at position {position}", hint="remove it"
            )
    return note
