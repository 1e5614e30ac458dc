"""Policies for test sites. The product's defaults are closed, so a test that is about something else opens its site."""

import tomllib

import tomli_w

from fl.policy.templates import PRESETS

OPEN = PRESETS["open"]
STRICT = PRESETS["strict"]
STRICT_UNMASKED = STRICT.replace('unmasked = "ask"', 'unmasked = "allow"')
"""For a test of what else the strict policy asks about, with requests that are not masked."""
UNCONFINED = 'apps.confinement = "off"'
"""For a test whose code tells it something through a file outside its own directories."""


def opened(text=""):
    """Return the text of the open preset, with the keys of ``text`` in place of its own."""
    return merged(OPEN, text)


def closed(text=""):
    """Return a policy with these keys and the defaults, except that classes and unmasked results need no approval."""
    return merged('version = 3\ndata.selections = "any"\nsecagg.unmasked = "allow"', text)


def merged(base, text):
    """Return the policy ``base``, with the keys of ``text`` in place of its own."""
    tables = tomllib.loads(base)
    for name, table in tomllib.loads(text).items():
        tables[name] = tables.get(name, {}) | table if isinstance(table, dict) else table
    return tomli_w.dumps(tables)


COMPARES_COHORTS = opened('secagg.similar_cohorts = "ask"')
"""Open, except that a sum is refused if its difference from another run's would reveal a site."""


def compare_cohorts(secure_sites):
    """Give that policy to these ``SecureSite`` objects."""
    for site in secure_sites:
        (site.directory / "policy.toml").write_text(COMPARES_COHORTS)
