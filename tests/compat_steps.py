"""The changelog's upgrade steps, for a check that continues the runs that earlier releases stored."""

import shutil
import tomllib

import tomli_w

from fl.policy import upgrade


def upgrade_site(home, release):
    """Delete the replies that were to go through SuperLink, and keep the policy working."""
    for announcement in list(home.glob("outbox/*/announcement")):
        shutil.rmtree(announcement.parent)
    _allow_work_without_noise(home)


def _allow_work_without_noise(home):
    """An owner whose budget has never stopped work without noise adds the lines of ``fl site policy check``."""
    file = home / "policy.toml"
    tables = tomllib.loads(file.read_text()) if file.exists() else {}
    lines = upgrade.allowed_by_silence(tables)
    if "privacy" not in lines:
        return
    for name, table in lines.items():
        tables[name] = tables.get(name, {}) | table if isinstance(table, dict) else table
    file.write_text(tomli_w.dumps(tables))


def upgrade_files(path, release):
    """Keep unmasked run files and gates unmasked, and state that a model without fingerprints has the same data."""
    for file in path.rglob("*.toml"):
        text = file.read_text()
        tables = tomllib.loads(text)
        if "secagg" in tables:
            continue
        if "task" in tables:
            file.write_text(f"secagg = false\n{text}")
        elif file.name == "gate.toml":
            file.write_text(f'secagg = "as_trained"\n{text}')
    file = path / "gate.toml"
    if release.startswith(("43af465", "47a502a")) and file.exists():
        file.write_text(f"assume_unchanged_data = true\n{file.read_text()}")
