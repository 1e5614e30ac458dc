"""``fl init train.py``: writes the files that an existing training script needs next to it."""

from __future__ import annotations

from pathlib import Path

from fl import console
from fl.commands.output import print_result
from fl.errors import ConfigError
from fl.projects import script
from fl.system.files import write_atomic
from fl.system.installation import resources

MODULE_FILE = f"{script.MODULE}.py"

_RUN_FILE = """\
[run]
rounds = 10

[task]
name = "{name}"
arguments = "--data {{data}} --epochs {{epochs}}"  # the script's own; each site fills in {{data}} and {{epochs}}

[population]
data = "sites"  # for fl sim run and fl up: one directory for each site
"""
_NEXT_STEPS = (
    f"import the loop: from {script.MODULE} import rounds",
    "change the epoch loop: for epoch in rounds(model, examples=len(train), keep=[optimiser], alone=args.epochs):",
    "set task.arguments and population.data in run.toml",
    "fl sim run run.toml",
)


def copy_module(directory: Path) -> Path:
    """Write the module that a script imports, replacing any existing copy."""
    source = resources.HERE / "tasks/script/supplied" / MODULE_FILE
    write_atomic(directory / MODULE_FILE, source.read_bytes(), mode=0o644)
    return directory / MODULE_FILE


def prepare(file: Path, to: Path | None, *, as_json: bool) -> None:
    """Add the module, and a run file unless there is one. The script is not changed."""
    if to is not None:
        raise ConfigError("fl init writes a script's files next to it", hint="leave DIR out")
    if not file.is_file():
        raise ConfigError(f"no such file: {file}", hint="for a sample project, run fl init script")
    script.name_of(file.name)
    written = [copy_module(file.parent)]
    run_file = file.with_name("run.toml")
    if not run_file.exists():
        write_atomic(run_file, _RUN_FILE.format(name=file.name), mode=0o644)
        written.append(run_file)
    files = [str(path) for path in written]
    text = "\n  ".join([f"Wrote {' and '.join(files)}.\nNext steps:", *_NEXT_STEPS])
    result = {"directory": str(file.parent), "files": files, "next_steps": list(_NEXT_STEPS)}
    print_result(result, lambda: console.print_text(text), as_json=as_json)
