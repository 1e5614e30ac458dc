"""The ``[task]`` table of a training script: its name, its command and the placeholders in that command.

The script ``tools/train.py`` has the task name ``tools.train:__main__``. As an import path, that name makes it custom
code everywhere. Its command is copied into the project's manifest, so the bundle's digest and signature cover it.
"""

from __future__ import annotations

import ast
import dataclasses
import posixpath
import re
import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from fl.config import load, to_dict, unknown
from fl.errors import ConfigError
from fl.projects import imports
from fl.projects.section import CodeSection

if TYPE_CHECKING:
    from fl.projects.manifest import Manifest

MODULE = "fedfleet_script"
"""The module that a script imports. Each site supplies it, so it is never sent."""

PROGRAMS = ".programs"
"""The directory with the console scripts, among the packages that a site has installed from its wheelhouse."""

POOLED = "pooled"
"""The module's function, and the key of ``[task]`` in which a run sends its values. No run file can set that key."""
OWN_VALUES = "own"
"""As the value of that key: the site trains alone, so the script computes the values from its own data."""

PLACEHOLDERS = ("data", "work", "site", "epochs")
MAX_COMMAND_CHARS = 100_000

NAME = re.compile(r"([A-Za-z0-9_][A-Za-z0-9_-]*)(\.[A-Za-z0-9_][A-Za-z0-9_-]*)*:__main__")
_SUFFIX = ":__main__"
_ENVIRONMENT = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_OWN_VARIABLES = ("PATH", "PYTHONPATH", "PYTHONHOME")
_PLACEHOLDER = re.compile(r"\{(\{[a-z_]+\})\}|(?<!\$)\{([a-z_]+)\}")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Command:
    """The keys of ``[task]`` if ``name`` is a Python file, such as ``train.py``."""

    arguments: tuple[str, ...] = ()
    """The script's arguments, as a list, or as one string with a shell's quoting. ``{data}`` is the site's data
    directory, ``{work}`` the run's work directory, ``{site}`` the site's name, and ``{epochs}`` is ``run.rounds`` times
    ``training.epochs``. Write ``{{name}}`` for a literal ``{name}``."""

    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Environment variables for the script, with the same placeholders."""

    environment: str | None = None
    """The name of a Python environment that the sites' owners supply. Unset: that of the site's tasks."""

    torchrun: bool = False
    """Whether ``torchrun`` starts the script, with as many processes as the site's ``data_parallel`` allows."""

    def __post_init__(self) -> None:
        if self.environment is not None:
            check_environment_name(self.environment, "task.environment")
        for name, value in self.variables.items():
            if not _VARIABLE.fullmatch(name) or name in _OWN_VARIABLES or name.startswith("FEDFLEET_"):
                raise ConfigError(f"task.variables cannot set {name!r:.80}", hint="leave it out", key="task.variables")
            if not isinstance(value, str):
                raise ConfigError(f"task.variables.{name} is not a string", hint="quote it", key="task.variables")
        texts = [*self.arguments, *self.variables.values()]
        if any("\0" in text for text in texts) or sum(map(len, texts)) > MAX_COMMAND_CHARS:
            raise ConfigError(
                f"the script's command has a NUL character, or more than {MAX_COMMAND_CHARS:,} characters",
                hint="put long settings in a file, and list it in code.files",
                key="task.arguments",
            )
        for name in sorted(self.placeholders - set(PLACEHOLDERS)):
            suggestion = unknown("placeholder", name, PLACEHOLDERS).hint
            hint = f"{suggestion}; for the text itself, write {{{{{name}}}}}"
            raise ConfigError(f"the script's command has the unknown placeholder {{{name}}}", hint=hint, key="task")

    @property
    def placeholders(self) -> set[str]:
        """The names of the placeholders in the arguments and variables."""
        texts = [*self.arguments, *self.variables.values()]
        return {match[2] for text in texts for match in _PLACEHOLDER.finditer(text) if match[2]}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ScriptCode(CodeSection):
    """The ``[code]`` table of a script's run, with all else that its manifest needs."""

    command: Command

    @property
    def needs_work_directory(self) -> bool:
        return bool(self.work_directory) or "work" in self.command.placeholders


def is_script(name: object) -> bool:
    """Return whether a task's name, as a loaded run file has it, is that of a script."""
    return isinstance(name, str) and name.endswith(_SUFFIX)


def name_of(file: str) -> str:
    """Return the task name of a script's path, or raise a ``ConfigError``."""
    stem = posixpath.normpath(file).removesuffix(".py")
    name = stem.replace("/", ".") + _SUFFIX
    if "." in stem or not NAME.fullmatch(name):
        raise ConfigError(
            f"task.name is {file!r:.200}, must be a file below the run file's directory",
            hint="use only letters, digits, _ and - in its path, as in tools/train.py",
            key="task.name",
        )
    return name


def file_of(name: str) -> str:
    """Return the path of a script in its project."""
    return name.removesuffix(_SUFFIX).replace(".", "/") + ".py"


def normalised(table: Mapping[str, Any], *, with_name: bool = True) -> dict[str, Any]:
    """Return a ``[task]`` table with a script's task name, and with its arguments and variables as text.

    Raises:
        ConfigError: If the script's path or its quoting is invalid.
    """
    result = dict(table)
    name = result["name"]
    if ":" not in name and name.endswith(".py"):
        result["name"] = name_of(name)
    elif not is_script(name):
        return result
    elif not NAME.fullmatch(name):
        raise ConfigError(f"task.name is {name!r:.200}", hint="name the script's file, as in train.py", key="task.name")
    arguments = result.get("arguments")
    if isinstance(arguments, str):
        try:
            result["arguments"] = shlex.split(arguments.replace("\\\n", " "))
        except ValueError as err:
            raise ConfigError(
                f"task.arguments: {str(err).lower()}", hint="or use a list", key="task.arguments"
            ) from err
    elif isinstance(arguments, list | tuple):
        result["arguments"] = list(map(_as_text, arguments))
    if isinstance(variables := result.get("variables"), Mapping):
        result["variables"] = {key: _as_text(value) for key, value in variables.items()}
    if not with_name:
        del result["name"]
    return result


def command_of(table: Mapping[str, Any]) -> Command:
    """Return the command of a script's ``[task]`` table, or raise a ``ConfigError``."""
    return load(Command, normalised(table, with_name=False), table="task")


def as_table(name: str, command: Command) -> dict[str, Any]:
    """Return a script's entry in a manifest."""
    table = {"name": name, **to_dict(command)}
    return {**table, "variables": dict(sorted(command.variables.items()))}


def check_bundled(table: Mapping[str, Any], project: Manifest | None) -> None:
    """Refuse a request unless its script and command, if either side has any, are those of the bundle.

    Raises:
        ConfigError: Without quoting either.
    """
    bundled = project.script if project else None
    name = table.get("name")
    requested = as_table(str(name), command_of(without_pooled(table))) if is_script(name) else None
    if requested != bundled:
        raise ConfigError(
            "the request's script or command is not the one in its bundle",
            hint="submit the run file from the script's own directory",
            public=True,
            code="script_mismatch",
        )


def without_pooled(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a request's ``[task]`` table as the run file has it. Another task's option of that name stays."""
    return {key: value for key, value in table.items() if key != POOLED or not is_script(table.get("name"))}


def calls_pooled(files: Mapping[str, bytes]) -> bool:
    """Return whether a script's project may call ``pooled``. A call that this misses fails, for lack of values."""
    sources = [source for path, source in files.items() if path.endswith(".py") and POOLED.encode() in source]
    return any(map(_names_pooled, sources))


def _names_pooled(source: bytes) -> bool:
    imported = {found.name for found in imports.find(source)}
    if f"{MODULE}.{POOLED}" in imported:
        return True
    nodes = list(ast.walk(imports.parse(source)))
    if f"{MODULE}.*" in imported and any(isinstance(node, ast.Name) and node.id == POOLED for node in nodes):
        return True
    aliases = {node.asname or MODULE for node in nodes if isinstance(node, ast.alias) and node.name == MODULE}
    owners = [node.value for node in nodes if isinstance(node, ast.Attribute) and node.attr == POOLED]
    return any(isinstance(owner, ast.Name) and owner.id in aliases for owner in owners)


def expand(text: str, values: Mapping[str, str]) -> str:
    """Replace the placeholders in an argument.

    Example:
        >>> expand("{data}/a {{data}} ${data}", {"data": "/srv"})
        '/srv/a {data} ${data}'
    """
    return _PLACEHOLDER.sub(lambda match: match[1] or values[match[2]], text)


def check_environment_name(name: str, key: str) -> None:
    """Raise a ``ConfigError`` if this cannot be the name of an environment, as a path cannot."""
    if not _ENVIRONMENT.fullmatch(name):
        raise ConfigError(
            f"{key} has {name!r:.80}, must be the name of an environment",
            hint="use lower-case letters, digits and hyphens; each site's owner maps the name to an interpreter",
            key=key,
        )


def environment_variable(name: str) -> str:
    """Return the variable in which an image, or the user's own computer, names an environment's interpreter."""
    return "FEDFLEET_ENVIRONMENT_" + name.upper().replace("-", "_")


def _as_text(value: Any) -> Any:
    return str(value) if type(value) in (int, float) else value
