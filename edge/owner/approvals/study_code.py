"""Reads a study's stored code, and finds the changes since the last approved version and a blocked one.

Nothing here imports or runs that code. Everything in a study is untrusted text; print it only through ``visible``.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import hashlib
import importlib.util
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import tomli_w

from edge.home import Home
from edge.owner.approvals import store
from edge.owner.approvals.store import Entry
from fl.errors import ConfigError, FLError
from fl.flower import signing
from fl.projects import manifest
from fl.system.files.file_errors import reading

MAX_DIFF_LINES = 5000
"""A longer file is shown as replaced entirely, because comparing lines can take quadratic time."""
MAX_RENAMED = 100
"""Each added file is compared with each removed one, so further ones are shown as added and removed."""

_INVISIBLE = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
"""Characters that Python considers printable, but that terminals do not draw."""
_PICTOGRAPH = "[\u2190-\u21ff\u2300-\u23ff\u25a0-\u27bf\u2b00-\u2bff\U0001f000-\U0001faff]"
_EMOJI = re.compile(f"({_PICTOGRAPH}\ufe0f?(?:\u200d{_PICTOGRAPH}\ufe0f?)*)")
"""Within an emoji, the joiner and the variation selector choose the image, and so hide nothing."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SourceFile:
    """One file of a bundle."""

    path: str
    size_bytes: int
    sha256: str
    is_hidden: bool
    text: str | None
    """``None`` for a binary file."""


def visible(text: str) -> str:
    r"""Replace control, bidirectional and invisible characters with their escape sequences.

    Example:
        >>> print(visible("a\x1b[2J\u202eb"))
        a\x1b[2J\u202eb
    """
    if text.isascii() and text.isprintable():
        return text
    parts = _EMOJI.split(text)
    parts[::2] = map(_escaped, parts[::2])
    return "".join(parts)


def _escaped(text: str) -> str:
    return "".join(
        letter if letter == "\t" or (letter.isprintable() and not _INVISIBLE.match(letter)) else ascii(letter)[1:-1]
        for letter in text
    )


def code(home: Home, entry: Entry, approved: Entry | None, blocked: Entry | None) -> dict[str, Any]:
    """Return a study's files, its signers, and the changes since an approved and a blocked study, as plain data.

    Raises:
        ConfigError: If the stored bundle is missing or was changed.
    """
    contents = read_code(home, entry.scope.app)
    files = _sources(contents)

    def changes_since(base: Entry | None) -> dict[str, list[str]]:
        return _changes(_sources(read_code(home, base.scope.app)), files) if base else {}

    task = None if entry.scope.kind == "Flower app" else entry.name
    return {
        "files": [dataclasses.asdict(file) for file in files.values()],
        "generated": [signing.PYPROJECT] if task is not None and _has_generated_project(contents) else [],
        "signed_by": signing.signers(contents, task),
        "warnings": list(_warnings(files, task, _task_root(contents))),
        "compared_with": approved.id if approved else None,
        "changes": changes_since(approved),
        "resembles": blocked.id if blocked else None,
        "changes_since_blocked": changes_since(blocked),
    }


def read_code(home: Home, digest: str) -> dict[str, bytes]:
    """Return the files of a stored bundle.

    Raises:
        ConfigError: If it is missing or does not match its digest.
    """
    path = store.bundle_path(home, digest)
    with reading(f"the study's code in {path}"):
        bundle = path.read_bytes()
    if hashlib.sha256(bundle).hexdigest() != digest:
        raise ConfigError(f"{path} does not match its digest", hint="delete it; the study's next request restores it")
    return signing.read_bundle(bundle)


def _has_generated_project(contents: Mapping[str, bytes]) -> bool:
    """Whether ``pyproject.toml`` is the one that fedfleet generates. The centre could send any other."""
    try:
        expected = signing.project_of({signing.PYPROJECT: signing.TASK_PYPROJECT.encode()})
        if project := manifest.of_files(contents):
            expected["project"]["dependencies"] = list(project.requirements)
    except ConfigError:
        return False
    return contents.get(signing.PYPROJECT) in (signing.TASK_PYPROJECT.encode(), tomli_w.dumps(expected).encode())


def last_approved(home: Home, entry: Entry, allowed: Collection[str]) -> Entry | None:
    """Return the latest other study of the same app or task that was approved, or whose code the policy lists."""

    def is_earlier_version(other: Entry) -> bool:
        is_approved = other.decision.verdict == "approved" if other.decision else other.scope.app in allowed
        return (
            is_approved
            and other.scope.digest != entry.scope.digest
            and (other.scope.kind, _package(other)) == (entry.scope.kind, _package(entry))
            and store.bundle_path(home, other.scope.app).exists()
        )

    earlier = filter(is_earlier_version, store.entries(home))
    return max(earlier, key=lambda other: other.decision.at_s if other.decision else other.first_s, default=None)


def resembling(home: Home, entry: Entry, others: Iterable[Entry]) -> dict[str, float]:
    """Return the resemblance of each of these studies whose code resembles that of ``entry``, by digest.

    Raises:
        ConfigError: If the bundle of ``entry`` is missing or was changed.
    """
    from edge.owner.approvals import resemblance  # imports NumPy

    others = [other for other in others if other.scope.app]
    if not (entry.scope.app and others):
        return {}
    comparison = resemblance.Comparison(read_code(home, entry.scope.app))

    @functools.cache
    def share_of(app: str, name: str) -> float:
        module = name.partition(":")[0].replace(".", "/") + ".py"
        try:
            return comparison.share(read_code(home, app), [module, f"{manifest.SOURCE_DIRECTORY}/{module}"])
        except FLError:  # one damaged bundle must not prevent the review of every other study
            return 0.0

    shares = {other.scope.digest: share_of(other.scope.app, other.name) for other in others}
    return {digest: share for digest, share in shares.items() if share >= resemblance.THRESHOLD}


def _package(entry: Entry) -> str:
    return entry.name if entry.scope.kind == "Flower app" else signing.package_of(entry.name)


def _sources(contents: Mapping[str, bytes]) -> dict[str, SourceFile]:
    return {
        path: SourceFile(
            path=path,
            size_bytes=len(content),
            sha256=hashlib.sha256(content).hexdigest(),
            is_hidden=any(part.startswith(".") or part == "__pycache__" for part in path.split("/")),
            text=_decode(path, content),
        )
        for path, content in sorted(contents.items())
    }


def _decode(path: str, content: bytes) -> str | None:
    """Decode a module as Python would, because a declared encoding or a carriage return can hide code in a comment."""
    try:
        text = importlib.util.decode_source(content) if path.endswith(".py") else content.decode("utf-8-sig")
    except (SyntaxError, ValueError, LookupError):
        return None
    return None if "\0" in text else text.replace("\r\n", "\n")


def lines_of(text: str) -> list[str]:
    return text.removesuffix("\n").split("\n") if text else []


def _task_root(contents: Mapping[str, bytes]) -> str:
    """Return ``src/`` if the site looks there before the installed packages; see ``fl.projects.import_path``."""
    try:
        project = manifest.of_files(contents)
    except ConfigError:
        return ""
    is_first = project is None or (project.uses_src and project.task_in_src)
    return f"{manifest.SOURCE_DIRECTORY}/" if is_first else ""


def _warnings(files: Mapping[str, SourceFile], task: str | None, root: str) -> Iterator[str]:
    for file in files.values():
        if file.text is None:
            yield f"{file.path} is binary and is not shown; the code can load it (SHA-256 {file.sha256})"
        elif any(visible(line) != line for line in lines_of(file.text)):
            yield f"{file.path} contains control or invisible characters, shown as escape sequences"
    if task and ":" in task:
        package = signing.package_of(task)
        paths = [*files, *(path.removeprefix(root) for path in files)]
        if not any(path == f"{package}.py" or path.startswith(f"{package}/") for path in paths):
            yield f"the module {package} is not in the bundle; the site would import an installed one"


def _renamed(old: Mapping[str, SourceFile], new: Mapping[str, SourceFile]) -> dict[str, str]:
    """Return, for each added file that has a third of its lines from a removed one, the path of that one."""

    def lines_by_path(files: Mapping[str, SourceFile], others: Mapping[str, SourceFile]) -> dict[str, set[str]]:
        paths = sorted(files.keys() - others.keys())[:MAX_RENAMED]
        return {path: set(lines_of(files[path].text or "")) - {""} for path in paths}

    removed = lines_by_path(old, new)
    old_paths = {}
    for path, lines in lines_by_path(new, old).items():
        num_shared, old_path = max(((len(lines & other), name) for name, other in removed.items()), default=(0, ""))
        if num_shared and 3 * num_shared >= len(lines):
            old_paths[path] = old_path
            del removed[old_path]
    return old_paths


def _changes(old: Mapping[str, SourceFile], new: Mapping[str, SourceFile]) -> dict[str, list[str]]:
    """Return a unified diff of each file that was added, removed, renamed or changed."""
    changes = {}
    old_paths = _renamed(old, new)
    for path in sorted({*old, *new}.difference(old_paths.values())):
        before = old.get(old_paths.get(path, path))
        after = new.get(path)
        note = [] if before and after else ["(new file)" if after else "(removed file)"]
        if path in old_paths:
            note = [f"(renamed from {old_paths[path]})"]
        elif before and after and before.sha256 == after.sha256:
            continue
        if any(file and file.text is None for file in (before, after)):
            note.append("(binary content)")
        old_lines, new_lines = (lines_of(file.text or "") if file else [] for file in (before, after))
        if max(len(old_lines), len(new_lines)) > MAX_DIFF_LINES:
            diff = [*(f"-{line}" for line in old_lines), *(f"+{line}" for line in new_lines)]
        else:
            diff = list(difflib.unified_diff(old_lines, new_lines, lineterm=""))[2:]
        changes[path] = [*note, *diff] or ["(only the encoding or the line endings)"]
    return changes
