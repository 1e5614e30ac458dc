"""The policy files that fedfleet writes, and how a truncated copy of one is recognised."""

from __future__ import annotations

from pathlib import Path

from fl.errors import ConfigError

FIRST_POLICY = """\
# What this site's owner allows. Everything that is not named here is allowed. Every key: docs/reference/site.md
# Check it with: fl site policy check

[apps]
# allow = ["<SHA-256 of an app>"]                # unset: any app; a refusal names the digest

[hours]
# time_zone = "Europe/Berlin"
# work = ["Mon-Fri 18:00-07:00", "Sat,Sun 00:00-24:00"]
# transfer = ["daily 22:00-06:00"]

[limits]
# upload_mbit_per_s = 10
# download_mbit_per_s = 50
# mib_per_day = 4096
# gpu_minutes_per_day = 240

[data]
# min_rows = 50                                  # questions about fewer are not answered
# secagg_only = true                             # nor any in clear

[vote]
# accuracy = { at_least = 0.85 }                 # what a model must reach here for this site's yes

[privacy]
# epsilon = 8.0                                  # what all runs together may tell about one record

[secagg]
# required = true                                # nothing leaves in clear
# min_sites = 5                                  # smallest cohort of a sum
"""
"""The initial policy file. ``check_complete`` compares existing files with this exact text to detect truncation."""

SAFE_POLICY = """\
# Site policy. Keep the last line: without it, the file counts as truncated and the site refuses all work.
# Only the site's owner edits this file. Changes apply without a restart.
# Check it with: fl site policy check            All keys: docs/reference/site.md

version = 2                                      # tasks read only what the owner has declared: fl site dataset add

[apps]
builtin = true                                   # allow fedfleet's built-in tasks
allow = []                                       # allow no custom code; list the SHA-256 of each app that you reviewed
trusted_keys = []                                # public keys of developers whose signed apps may run

[approvals]
enabled = false                                  # true: what this policy does not cover waits for your decision
every_study = false                              # true: every study waits for your decision

[data]
min_rows = 10                                    # no training, evaluation or query on fewer rows
min_cell = 5                                     # smaller counts are suppressed
# min_people = 10                                # needs the dataset's id_column
# secagg_only = true                             # send counts and statistics only with secure aggregation
# queries_per_day = 20
# intervals = true                               # send the sums for confidence intervals without an approval
# model_dirs = ["/models"]                       # base models that the text task may load

# [analyses]                                     # none is allowed; what each reveals: docs/analyses-disclosure.md
# allow = ["glm", "cox", "kaplan_meier"]         # also "table_one", "gbdt" and "custom"

[privacy]
# required = true                                # refuse all work without differential privacy
# epsilon = 8.0                                  # privacy budget over all runs

[secagg]
# required = true                                # refuse to send anything unmasked
# min_sites = 5                                  # minimum number of sites in a sum

[hours]
# time_zone = "Europe/Berlin"
# work = ["Mon-Fri 18:00-07:00", "Sat,Sun 00:00-24:00"]
# transfer = ["daily 22:00-06:00"]

[limits]
# upload_mbit_per_s = 10
# download_mbit_per_s = 50
# mib_per_day = 4096
# gpu_minutes_per_day = 240

[vote]
# accuracy = { at_least = 0.85 }                 # what a model must reach here for this site to vote yes

# End of policy
"""
"""The policy of ``fl site join --policy safe``. Its first and last line reveal truncation, also of an edited copy."""

_STRICT_POLICY = SAFE_POLICY.replace("version = 2", "version = 3").replace(
    "[approvals]\nenabled = false",
    "# Built-in training and statistics on declared data need no approval, unless you set every_study to true.\n"
    "[approvals]\n"
    "hold_small_changes = true                        # exact results wait for you after a change of a few people\n"
    "enabled = true ",
)

_PRESETS = {"strict": _STRICT_POLICY, "safe": SAFE_POLICY}
"""The policies that ``--policy`` installs, by name."""

START_LINE, *_, END_LINE = SAFE_POLICY.splitlines()
"""A file that begins with the first of these comments counts as truncated unless it contains the second."""

TRUNCATED_HINT = "restore the file; fl site policy template strict prints a new one"
"""The hint for a truncated policy file."""


def is_blank(text: str) -> bool:
    """Return whether a policy file has no key and no comment, as after a full disk or an interrupted copy."""
    return all(not line.strip() or (line.lstrip().startswith("[") and "#" not in line) for line in text.split("\n"))


def check_complete(text: str, path: Path) -> None:
    """Reject a policy file that is blank, or a truncated copy of a file that fedfleet wrote.

    This happens after a full disk or an interrupted copy. A file of other comments is valid and allows everything.

    Raises:
        ConfigError: If the file is incomplete.
    """
    text = text.removeprefix("\ufeff")
    kept = text.strip()
    if kept.startswith(START_LINE) and END_LINE not in map(str.strip, kept.splitlines()):
        raise ConfigError(
            f"{path} is truncated, so the site's restrictions are unknown",
            hint=f'restore the file; if it is complete, add the last line "{END_LINE}"',
            code="policy_truncated",
        )
    if is_blank(text) or any(whole.startswith(kept) and kept != whole.strip() for whole in (FIRST_POLICY, SAFE_POLICY)):
        raise ConfigError(
            f"{path} is {'truncated' if kept else 'empty'}, so the site's restrictions are unknown",
            hint=TRUNCATED_HINT,
            code="policy_truncated" if kept else "policy_empty",
        )
