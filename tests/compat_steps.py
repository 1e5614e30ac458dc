"""The changelog's upgrade steps, for a check that continues the runs that earlier releases stored."""

import tomllib

import tomli_w

from fl.policy import upgrade


def upgrade_site(home, release):
    """An owner whose budget has never stopped work without noise adds that line of ``fl site policy check``."""
    file = home / "policy.toml"
    tables = tomllib.loads(file.read_text()) if file.exists() else {}
    lines = upgrade.allowed_by_silence(tables)
    if "privacy" in lines:
        privacy = tables["privacy"] | lines["privacy"]
        file.write_text(tomli_w.dumps(tables | {"version": lines["version"], "privacy": privacy}))
