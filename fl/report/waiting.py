"""The texts about a waiting run: when it continues, and what happens at its deadline."""

from __future__ import annotations

from typing import Literal

Deadline = Literal["fails", "ends", "completes", "needs_quorum", "attempt_ends", "opens"]

CONTINUES = {
    "sites": "continues by itself when enough sites can work",
    "approval": "continues by itself when the owners have decided",
    "hours": "continues by itself when enough training windows are open",
    "space": "continues by itself when the centre has space",
}
"""By what the run waits for; see ``fl.report.condition.condition_of``."""

AT_DEADLINE: dict[Deadline, str] = {
    "fails": "If it still waits {when}, it fails, and can be resumed",
    "ends": "If it still waits {when}, it fails",
    "completes": "If it still waits {when}, it completes without the missing sites",
    "needs_quorum": "If it still waits {when}, it continues without the missing sites if it has enough others",
    "attempt_ends": "If it still waits {when}, this attempt ends, and the round is repeated if it lacks its quorum",
    "opens": "That is expected {when}",
}
