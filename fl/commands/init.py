"""``fl init``: writes a project from a template in ``examples/_templates``, an example, or the user's own script."""

import contextlib
import json
import runpy
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import typer

from fl import console
from fl.commands import schema
from fl.commands.options import AsJson
from fl.commands.output import print_result, print_rows
from fl.config import read_toml, unknown
from fl.errors import ConfigError
from fl.projects import script
from fl.system.files import storage_error, write_atomic
from fl.system.installation import extras, resources

Name = Annotated[
    str | None,
    typer.Argument(help="A template, an example, or your own script.", autocompletion=lambda: list(_choices())),
]
Directory = Annotated[Path | None, typer.Argument(metavar="[DIR]", help="Where to write it. [dim]default: NAME[/]")]

_SCRIPT_MODULE_FILE = f"{script.MODULE}.py"

_SCRIPT_RUN_FILE = """\
[run]
rounds = 10

[task]
name = "{name}"
arguments = "--data {{data}} --epochs {{epochs}}"  # the script's own; each site fills in {{data}} and {{epochs}}

[population]
data = "sites"  # for fl sim run and fl up: one directory for each site
"""

_SCRIPT_STEPS = (
    f"import the loop: from {script.MODULE} import rounds",
    "change the epoch loop: for epoch in rounds(model, examples=len(train), keep=[optimiser], alone=args.epochs):",
    "set task.arguments and population.data in run.toml",
    "fl sim run run.toml",
)


def _templates() -> dict[str, Any]:
    return read_toml(resources.folder("examples") / "_templates/templates.toml")


def _choices() -> dict[str, Path]:
    """Return the directory of each template and example, by the name that selects it."""
    root, templates = resources.folder("examples"), _templates()
    examples = {f"examples/{name}" if name in templates else name: root / name for name in resources.names("examples")}
    return {name: root / "_templates" / name for name in templates} | examples


def _fleet_option(flag: str, metavar: str, text: str, **limits: Any) -> Any:
    return typer.Option(flag, metavar=metavar, help=text, **limits)


def init(
    name: Name = None,
    to: Directory = None,
    as_json: AsJson = False,
    *,
    hosts: Annotated[
        list[str] | None, _fleet_option("--host", "HOST", "An SSH host or alias, or ID=USER@HOST:PORT; repeatable.")
    ] = None,
    hosts_file: Annotated[
        Path | None, _fleet_option("--hosts", "FILE", "A list, CSV table or Ansible inventory of hosts.")
    ] = None,
    centre: Annotated[
        str | None, _fleet_option("--centre", "HOST:PORT", "The gateway, if not the local or remembered centre's.")
    ] = None,
    datasets: Annotated[
        list[str] | None, _fleet_option("--dataset", "NAME=DIR", "A directory that every host offers; repeatable.")
    ] = None,
    distro: Annotated[
        str | None, _fleet_option("--distro", "NAME", "For hosts without Kubernetes: k3s (default) or microk8s.")
    ] = None,
    kubeconfig: Annotated[
        str | None, _fleet_option("--kubeconfig", "PATH", "Where else to look for a cluster on the hosts.")
    ] = None,
    ssh_key: Annotated[
        Path | None, _fleet_option("--ssh-key", "FILE", "The login key, if ssh does not find it.")
    ] = None,
    fingerprints: Annotated[
        list[str] | None, _fleet_option("--fingerprint", "SHA256:…", "Accept only these host keys; repeatable.")
    ] = None,
    proxy: Annotated[str | None, _fleet_option("--proxy", "URL", "The sites' HTTP proxy.")] = None,
    soak_s: Annotated[
        int | None, _fleet_option("--soak-seconds", "N", "Soak time of each wave. [dim]default: 300[/]", min=0)
    ] = None,
    signing_key: Annotated[
        Path | None, _fleet_option("--signing-key", "FILE", "An SSH key that signs bundles, instead of a new one.")
    ] = None,
) -> None:
    """Start a project from a template, or copy an example.

    Without NAME, lists the templates and examples. A template is a small project with sample data that runs at once.
    An example is copied to examples/NAME by default; give that as NAME if a template has the same name.

    With your own training script, as in fl init train.py, it adds fedfleet_script.py and a run file next to it.

    With hosts, fl init fleet examines them over SSH, and writes the files that fl fleet needs to roll them out.
    All options but --json are for that.
    """
    fleet: dict[str, Any] = {
        "hosts": hosts,
        "hosts_file": hosts_file,
        "centre": centre,
        "datasets": datasets,
        "distro": distro,
        "kubeconfig": kubeconfig,
        "ssh_key": ssh_key,
        "fingerprints": fingerprints,
        "proxy": proxy,
        "soak_s": soak_s,
        "signing_key": signing_key,
    }
    if any(value is not None for value in fleet.values()):
        if name != "fleet":
            raise ConfigError("the options for a fleet need the name fleet", hint="fl init fleet DIR --host HOST")
        from edge.fleet.init.command import Options, write_fleet

        write_fleet(to or Path(name), Options(**fleet), as_json=as_json)
        return
    choices, templates = _choices(), _templates()
    if name is None:
        columns = ("name", "kind", "description")
        rows = [(it, "template" if it in templates else "example", _example_title(at)) for it, at in choices.items()]
        print_rows([dict(zip(columns, row, strict=True)) for row in rows], columns, rows, as_json=as_json)
    elif name.endswith(".py"):
        _prepare_script(Path(name), to, as_json=as_json)
    elif name.startswith("examples/") or (name in choices and name not in templates):
        path = str(_copy_example(name.removeprefix("examples/").rstrip("/"), to))
        if name == "fleet" and not as_json:
            console.say("copied the example; for your own hosts: fl init fleet --host USER@HOST")
        print_result({"directory": path}, lambda: console.print_text(path), as_json=as_json)
    elif (key := name.replace("_", "-")) in templates:
        to, template = to or Path(key), templates[key]
        if to.exists() and not (to.is_dir() and not any(to.iterdir())):
            raise ConfigError(f"{to} already exists", hint=f"choose a new or empty directory: fl init {key} DIR")
        with _staged(to) as part:
            _write_project(template, choices[key], part)
        steps = [*([] if to == Path() else [f"cd {shlex.quote(str(to))}"]), template["command"]]
        text = "\n  ".join([f"Wrote the project; see {to / 'README.md'}.\n{template['needs']}\nNext steps:", *steps])
        result = {"directory": str(to), "needs": template["needs"], "next_steps": steps}
        print_result(result, lambda: console.print_text(text), as_json=as_json)
    else:
        raise unknown("template or example", name, choices)


def _write_project(template: dict[str, Any], own_files: Path, to: Path) -> None:
    extras.require(*template.get("imports", ()))
    for name, source in ({it.name: it for it in own_files.glob("*.*")} | template.get("files", {})).items():
        (to / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(resources.folder("examples") / source, to / name)
    if template.get("module"):
        copy_script_module(to)
    if generator := template.get("script"):
        runpy.run_path(str(to / generator))["main"](to)
    if (run_file := to / "run.toml").exists():
        tables = run_file.read_text(encoding="utf-8") + template.get("append", "")
        run_file.write_text(f"#:schema ./run.schema.json\n{tables}", encoding="utf-8")
        (to / "run.schema.json").write_text(json.dumps(schema.schema_of("run"), indent=2) + "\n", encoding="utf-8")
    else:
        with (to / "pyproject.toml").open("a", encoding="utf-8") as file:
            file.write(template.get("append", ""))
    (to / ".gitignore").write_text(".fedfleet/\nruns/\n__pycache__/\n", encoding="utf-8")  # .fedfleet has private keys


def _copy_example(name: str, to: Path | None) -> Path:
    """Copy an example into a new directory, by default ``examples/NAME``, and return that."""
    known = resources.names("examples")
    if name not in known:
        raise ConfigError(f"unknown example {name}", hint=f"available: {', '.join(known)}")
    to = to or Path("examples") / name
    if to.exists():
        raise ConfigError(f"{to} already exists", hint=f"choose another directory: fl init examples/{name} DIR")
    with _staged(to) as part:
        shutil.copytree(resources.folder("examples") / name, part, ignore=shutil.ignore_patterns("__pycache__"))
    return to


@contextlib.contextmanager
def _staged(to: Path) -> Iterator[Path]:
    """Yield a path at which to create a directory, whose content moves to ``to`` only if the block succeeds."""
    is_existing = to.is_dir()  # an empty directory is not replaced, because it may be a shell's working directory
    part = to / ".part" if is_existing else to.with_name(f".{to.name}.part")
    try:
        shutil.rmtree(part, ignore_errors=True)
        yield part
        for path in list(part.iterdir()) if is_existing else [part]:
            path.rename(to / path.relative_to(part))
    except OSError as err:
        raise storage_error(to, err) from err
    finally:
        shutil.rmtree(part, ignore_errors=True)


def _example_title(folder: Path) -> str:
    """Return the heading of an example's README."""
    return (folder / "README.md").read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def copy_script_module(directory: Path) -> Path:
    """Write the module that a script imports, replacing any existing copy."""
    source = resources.HERE / "tasks/script/supplied" / _SCRIPT_MODULE_FILE
    write_atomic(directory / _SCRIPT_MODULE_FILE, source.read_bytes(), mode=0o644)
    return directory / _SCRIPT_MODULE_FILE


def _prepare_script(file: Path, to: Path | None, *, as_json: bool) -> None:
    """Add the module next to a script, and a run file unless there is one. The script is not changed."""
    if to is not None:
        raise ConfigError("fl init writes a script's files next to it", hint="leave DIR out")
    if not file.is_file():
        raise ConfigError(f"no such file: {file}", hint="for a sample project, run fl init script")
    script.name_of(file.name)
    written = [copy_script_module(file.parent)]
    run_file = file.with_name("run.toml")
    if not run_file.exists():
        write_atomic(run_file, _SCRIPT_RUN_FILE.format(name=file.name), mode=0o644)
        written.append(run_file)
    files = [str(path) for path in written]
    text = "\n  ".join([f"Wrote {' and '.join(files)}.\nNext steps:", *_SCRIPT_STEPS])
    result = {"directory": str(file.parent), "files": files, "next_steps": list(_SCRIPT_STEPS)}
    print_result(result, lambda: console.print_text(text), as_json=as_json)
