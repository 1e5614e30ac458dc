"""Recognises what earlier releases left. This runs at every start, so it imports little, and may err towards yes."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from edge.home import Home


def rounding_errors(home: Home) -> Path:
    """Return the directory in which 0.1.0 kept ``<run key>/<round>.safetensors``."""
    return home.path / "runs" / "rounding"


def private_answers(home: Home) -> Path:
    """Return the directory in which 0.1.0 kept each run's last private answer, named by the run's key."""
    return home.secagg / "privacy-answers"


def has_unrecorded_policy(home: Home) -> bool:
    """Whether the site has joined with a release up to 0.5.0, and has not been upgraded."""
    return home.site_file.exists() and not home.policy_upgrade.exists()


def has_run_state(home: Home) -> bool:
    """Whether any state of runs is outside ``site-state/``."""
    return rounding_errors(home).is_dir() or private_answers(home).is_dir()


def has_studies(home: Home) -> bool:
    """Whether ``approvals/`` may need an upgrade."""
    return _has_bare_approvals(home) or bool(unshown_studies(home))


def unshown_studies(home: Home) -> set[str]:
    """Return the digests of the undecided studies of a release up to 0.4.0 that nobody has shown since."""
    digests = set()
    for path in home.approvals.glob("studies/*/*.json"):
        if path.with_suffix(".shown").exists() or (home.approvals / "decisions" / path.name).exists():
            continue
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):  # the store skips a damaged study
            fields = json.loads(path.read_bytes())
            if fields["standing"] == "pending" and "site_notes" not in fields["study"]:
                digests.add(path.stem)
    return digests


def _has_bare_approvals(home: Home) -> bool:
    """Whether an approval may lack its coverage. Releases up to 0.4.0 stored none, and wrote the expiry as a float."""
    for path in home.approvals.glob("decisions/*.json"):
        if path.with_suffix(".suspended").exists():
            continue
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):  # a damaged decision is a rejection
            decision = json.loads(path.read_bytes())
            coverage = home.approvals / "coverage" / f"{path.stem}-{decision['at_s']!r}.json"
            if decision["verdict"] == "approved" and isinstance(decision["until_s"], float) and not _is_json(coverage):
                return True
    return False


def _is_json(path: Path) -> bool:
    try:
        json.loads(path.read_bytes())
    except (OSError, ValueError):
        return False
    return True
