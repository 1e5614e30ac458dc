"""The policy files that fedfleet writes, and how a truncated copy of one is recognised."""

from __future__ import annotations

from pathlib import Path

from fl.errors import ConfigError
from fl.policy import upgrade

START_LINE = (
    "# Site policy. Keep the last line: without it, the file counts as truncated and the site refuses all work."
)
END_LINE = "# End of policy"
"""A file that begins with ``START_LINE`` counts as truncated unless it has this line, also after an edit."""

_FILE = f"""\
{START_LINE}
# Only the site's owner edits this file. Changes apply without a restart.
# Check it with: fl site policy check            All keys: docs/reference/site.md

version = {upgrade.FORMAT}

{{tables}}
[privacy]
# required = true                                # refuse all work without differential privacy
# epsilon = 8.0                                  # privacy budget over all runs

[secagg]
{{secagg}}
# required = true                                # refuse unmasked results, instead of asking you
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
# accuracy = {{{{ at_least = 0.85 }}}}                 # what a model must reach here for this site to vote yes

{END_LINE}
"""

_STRICT = """\
[apps]
builtin = true                                   # allow fedfleet's built-in tasks
allow = []                                       # allow no custom code; list the SHA-256 of each app that you reviewed
trusted_keys = []                                # public keys of developers whose signed apps may run
# network = true                                 # give custom code the network if it asks, without an approval

# Masked built-in training and statistics on declared data need no approval, unless you set every_study to true.
[approvals]
hold_small_changes = true                        # exact results wait for you after a change of a few people
enabled = true                                   # true: what this policy does not cover waits for your decision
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
"""

_OPEN = """\
# This policy protects nothing: whoever can start a run can read the records. Delete a line to close what it opens.
[apps]
allow = "any"                                    # run any uploaded code
sent_bases = true                                # load any base model that a run sends
network = true                                   # give custom code the network if it asks
confinement = "optional"                         # run custom code also where the kernel cannot confine it

[approvals]
enabled = false                                  # refuse what is not allowed, instead of asking you
hold_small_changes = false                       # answer also after a change of a few people

[data]
min_rows = 1                                     # answer about a single row
min_cell = 1                                     # suppress no count
selections = "any"                               # a run selects and recodes rows as it likes
expressions = "any"                              # a run uses any filter and formula
holdouts = "any"                                 # a run chooses its test set
groups = "any"                                   # a run says who is a person
paths = "any"                                    # a run names files outside the datasets
row_numbers = true                               # errors name the row of an invalid value
intervals = true                                 # send the sums for confidence intervals

[analyses]
allow = ["glm", "cox", "kaplan_meier", "table_one", "gbdt", "custom"]
site_estimates = true                            # the centre may read this site's own estimates
max_terms_per_row = "unlimited"
max_sums = "unlimited"
"""

_ASK = """\
unmasked = "ask"                                 # this site's own results leave it only if you approve the study
similar_cohorts = "ask"                          # a run waits for you if comparing it with another reveals a site"""
_ALLOW = """\
unmasked = "allow"                               # the centre may read this site's own updates and metrics
similar_cohorts = "allow"                        # two runs may differ by one site, which reveals that site"""

PRESETS = {
    "strict": _FILE.format(tables=_STRICT, secagg=_ASK),
    "open": _FILE.format(tables=_OPEN, secagg=_ALLOW),
}
"""The policies that ``--policy`` installs, by name. ``strict`` writes out the defaults."""


def is_blank(text: str) -> bool:
    """Return whether a policy file has no key and no comment, as after a full disk or an interrupted copy."""
    return all(not line.strip() or (line.lstrip().startswith("[") and "#" not in line) for line in text.split("\n"))


def check_complete(text: str, path: Path) -> None:
    """Reject a policy file that is blank, or a truncated copy of a file that fedfleet wrote.

    This happens after a full disk or an interrupted copy. A file of other comments is valid, and has the defaults.

    Raises:
        ConfigError: If the file is incomplete.
    """
    text = text.removeprefix("\ufeff")
    stripped = text.strip()
    if stripped.startswith(START_LINE) and END_LINE not in map(str.strip, stripped.splitlines()):
        raise ConfigError(
            f"{path} is truncated, so the site's restrictions are unknown",
            hint=f'restore the file; if it is complete, add the last line "{END_LINE}"',
            code="policy_truncated",
        )
    if is_blank(text) or START_LINE.startswith(stripped) or upgrade.is_truncated(stripped):
        raise ConfigError(
            f"{path} is {'truncated' if stripped else 'empty'}, so the site's restrictions are unknown",
            hint="restore the file; fl site policy template prints a new one",
            code="policy_truncated" if stripped else "policy_empty",
        )
