"""The program that creates a task from its bundle alone. ``trial`` runs it in the unpacked bundle."""

from __future__ import annotations

import json
import os
import sys
import traceback
from pathlib import Path
from typing import Any


class _Watcher:
    """Notes each file of the user's directory that the task opens, although the bundle lacks it."""

    def __init__(self, original: Path, bundle: Path) -> None:
        self.missing: list[str] = []
        self.outside: list[str] = []
        self.sought: set[str] = set()
        self._stat = os.stat
        self._original = original
        self._bundle = bundle
        # An environment or a cache may be within the user's directory.
        places = [Path(entry) for entry in (*sys.path, sys.prefix)]
        self._libraries = [place for place in places if not original.is_relative_to(place)]
        self._libraries += [Path(__file__).resolve().parents[3] / name for name in ("fl", "simulations", "server")]

    def ignore(self, path: Path) -> None:
        """Let the task read below an absolute path."""
        self._libraries.append(path)

    def __call__(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.scandir", "os.listdir") and "importlib" not in sys._getframe(1).f_code.co_filename:
            self._note_listing(arguments[0] or ".")
        if event != "open" or not isinstance(arguments[0], str | os.PathLike):
            return
        if arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        path = Path(os.path.abspath(arguments[0]))
        if "__pycache__" in path.parts:
            return
        if path.is_relative_to(self._bundle):
            self._lend(path.relative_to(self._bundle))
        elif path.is_relative_to(self._original) and not any(map(path.is_relative_to, self._libraries)):
            relative = path.relative_to(self._original)
            is_generated = any(part.startswith(".") or part.endswith(".egg-info") for part in relative.parts)
            if path.is_file() and not is_generated:
                self.outside.append(relative.as_posix())

    def stat(self, path: Any, **options: Any) -> os.stat_result:
        """As ``os.stat``. Code that tests for a file would silently continue without it."""
        try:
            return self._stat(path, **options)
        except FileNotFoundError:
            relative = self._in_bundle(path)
            if relative and os.path.lexists(self._original / relative):
                self.sought.add(relative.as_posix())
            raise

    def _note_listing(self, path: object) -> None:
        relative = self._in_bundle(path)
        if relative is None or not (self._original / relative).is_dir():
            return
        names = (name for name in os.listdir(self._original / relative) if not name.startswith((".", "__pycache__")))
        if any(not os.path.lexists(self._bundle / relative / name) for name in names):
            self.sought.add(relative.as_posix())

    def _in_bundle(self, path: object) -> Path | None:
        if not isinstance(path, str | Path):
            return None
        absolute = Path(os.path.abspath(path))
        return absolute.relative_to(self._bundle) if absolute.is_relative_to(self._bundle) else None

    def _lend(self, relative: Path) -> None:
        """Link a missing file, so that the import continues and one check finds them all."""
        link = self._bundle / relative
        if os.path.lexists(link) or not (self._original / relative).is_file():
            return
        self.missing.append(relative.as_posix())
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(self._original / relative)


def _build_model(task: Any, bundle: Path) -> Exception | None:
    """Run ``model``. Raise the error if the bundle lacks something, and return any other: a site may not have it."""
    from fl.tasks.user_code import meta_model

    analyses = sys.modules.get("fl.analyses.base")  # slow to import, and an analysis has done so
    if (analyses and isinstance(task, analyses.Analysis)) or meta_model.can_build(task):
        return None
    try:
        task.model()
    except Exception as err:
        cause: BaseException | None = err
        while cause and not _is_lacking(cause, bundle):  # Hydra wraps it
            cause = cause.__cause__
        if cause:
            raise cause from None
        return err
    return None


def _is_lacking(err: BaseException, bundle: Path) -> bool:
    if not isinstance(err, FileNotFoundError):
        return isinstance(err, ModuleNotFoundError)
    # Native code, such as that of safetensors, has the path only at the end of its text.
    path = err.filename or str(err).rpartition(": ")[2].strip("\"'")
    return os.path.splitext(path)[1] != "" and (bundle / os.fsdecode(path)).is_relative_to(bundle)


def describe_error(err: BaseException, bundle: Path) -> dict[str, str]:
    from fl.errors import FLError

    if isinstance(err, FLError) and err.__cause__:
        err = err.__cause__
    places = [(frame.filename, frame.lineno) for frame in traceback.extract_tb(err.__traceback__)]
    if isinstance(err, SyntaxError):
        places.append((err.filename or "", err.lineno))
    own = [f"{Path(file).relative_to(bundle)}:{line}" for file, line in places if Path(file).is_relative_to(bundle)]
    text = err.message if isinstance(err, FLError) else f"{type(err).__name__}: {err}"
    return {
        "text": text.replace(f"{bundle}{os.sep}", ""),
        "hint": (err.hint or "") if isinstance(err, FLError) else "",
        "location": own[-1] if own else "",
        "module": (err.name or "") if isinstance(err, ModuleNotFoundError) else "",
    }


def installation() -> list[str]:
    """Identify this process's environment and release."""
    import fl

    return [sys.prefix, fl.__file__, fl.__version__]


def _hides_own_module(bundle: Path) -> bool:
    """Return whether a module that is already imported has the name of one in the bundle."""
    from fl.projects.manifest import SOURCE_DIRECTORY

    paths = [*bundle.iterdir(), *(bundle / SOURCE_DIRECTORY).glob("*")]
    return any(path.name.removesuffix(".py") in sys.modules for path in paths)


def _main() -> None:
    order = json.load(sys.stdin)
    sys.path[:] = order["path"]
    bundle = Path.cwd()
    if order["fork_needs"] and (installation() != order["fork_needs"] or _hides_own_module(bundle)):
        return
    from fl.system.machine import memory

    memory.raise_gc_threshold()
    from fl.tasks import registry
    from fl.tasks.registry.naming import check_deployable

    watcher = _Watcher(Path(order["directory"]), bundle)
    if isinstance(order["task"].get("base"), str):  # it is sent separately, or is at the sites
        watcher.ignore(Path(order["task"]["base"]))
    sys.addaudithook(watcher)
    os.stat = watcher.stat  # it raises no audit event
    options = order["task"]
    error = None
    unchecked = None
    try:
        task = registry.create(options.pop("name"), options, search_path=bundle)
        check_deployable(task)
        if order["builds_model"] and (failure := _build_model(task, bundle)):
            unchecked = describe_error(failure, bundle)
    except (Exception, SystemExit) as err:  # a script may parse its arguments while it is imported
        error = describe_error(err, bundle)
    result: dict[str, object] = {"missing": watcher.missing, "outside": sorted(set(watcher.outside)), "error": error}
    result |= {"sought": sorted(watcher.sought), "unchecked": unchecked}
    Path(order["result"]).write_text(json.dumps(result), encoding="utf-8")
    os._exit(0)  # without waiting for the task's threads


if __name__ == "__main__":
    _main()
