"""``fl site pause`` and ``fl site resume``."""

from __future__ import annotations

from typing import Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console

Reason = Annotated[str, typer.Option(metavar="TEXT", help="For the egress log. The centre does not receive it.")]


def pause(home: HomeOption = None, reason: Reason = "") -> None:
    """Stop all work for the centre until fl site resume.

    A running task ends within seconds, and replies that have not left are discarded. The pause outlasts a restart.
    The site stays connected, and its served models keep making predictions.
    """
    from edge.owner.egress import site_pause, withheld

    directory = home_of(home)
    name = directory.site().id
    is_new = site_pause.pause(directory, reason)
    console.say(f"site {name} is {'now' if is_new else 'already'} paused; to continue: fl site resume")
    for notice in withheld.notices(directory, since_s=site_pause.since_s(directory)):
        console.warn(notice)


def resume(home: HomeOption = None, reason: Reason = "") -> None:
    """End a pause.

    Runs that wait for the site ask it again within a minute.
    """
    from edge.owner.egress import site_pause

    directory = home_of(home)
    name = directory.site().id
    was_paused = site_pause.resume(directory, reason)
    console.say(f"site {name} accepts work again" if was_paused else f"site {name} is not paused")
