"""Read and write the JUnit XML of an attempt: ``part.xml``, and one file for each test file.

Each is replaced atomically, so that a killed attempt keeps the results of its finished test files.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

from fl.system.files import write_atomic

DIRECTORY = Path(".fedfleet/test-record")
VERSION = "1"
_ELEMENTS = {"failed": "failure", "skipped": "skipped"}
_NOT_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


@dataclass
class Case:
    """One execution of a test, including its set-up and teardown."""

    name: str
    """pytest's node id, or the part's name for a failure outside its tests."""
    outcome: str = "passed"
    """``passed``, ``failed`` or ``skipped``."""
    duration_s: float = 0.0
    detail: str = ""


@dataclass
class FileResult:
    """The finished tests of one file."""

    path: str
    cases: list[Case] = field(default_factory=list)
    has_passed: bool = False
    """Whether all its tests in this part passed, or were skipped for an expected reason."""


@dataclass
class Attempt:
    """One run of a part."""

    directory: Path
    tree: str
    commit: str
    started: str
    result: str = "unfinished"
    """Later ``passed``, ``failed``, ``incomplete``, ``interrupted``, ``unavailable`` or ``out of time``."""
    caveat: str = ""
    """Why it cannot count as a pass, even if no test fails."""
    duration_s: float = 0.0
    resumed_files: list[str] = field(default_factory=list)
    """The test files that it leaves out, because they passed earlier on its tree."""
    cases: list[Case] = field(default_factory=list)
    """The tests that were running when it was stopped, or a failure outside the tests."""

    @property
    def part(self) -> str:
        return self.directory.parent.name

    @classmethod
    def load(cls, directory: Path) -> Attempt:
        properties, cases = _read(directory / "part.xml")
        return cls(
            directory,
            tree=properties["tree"],
            commit=properties["commit"],
            started=properties["started"],
            result=properties["result"],
            caveat=properties["caveat"],
            duration_s=float(properties["duration_s"]),
            resumed_files=properties["resumed_files"].splitlines(),
            cases=cases,
        )

    def save(self) -> None:
        properties = {
            "started": self.started,
            "result": self.result,
            "caveat": self.caveat,
            "duration_s": f"{self.duration_s:.0f}",
            "resumed_files": "\n".join(self.resumed_files),
        }
        self._write("part.xml", self.part, properties, self.cases)

    def save_file(self, result: FileResult) -> None:
        name = quote(result.path, safe="")
        properties = {"file": result.path, "passed": str(result.has_passed).lower()}
        self._write(f"TEST-{name}.xml", result.path, properties, result.cases)

    def load_files(self) -> list[FileResult]:
        results = []
        for path in sorted(self.directory.glob("TEST-*.xml")):
            properties, cases = _read(path)
            results.append(FileResult(properties["file"], cases, has_passed=properties["passed"] == "true"))
        return results

    def _write(self, file_name: str, title: str, properties: Mapping[str, str], cases: Sequence[Case]) -> None:
        suite = ElementTree.Element("testsuite", name=title, tests=str(len(cases)), errors="0")
        suite.set("failures", str(sum(case.outcome == "failed" for case in cases)))
        suite.set("skipped", str(sum(case.outcome == "skipped" for case in cases)))
        suite.set("time", f"{sum(case.duration_s for case in cases):.3f}")
        listed = ElementTree.SubElement(suite, "properties")
        for name, value in {"version": VERSION, "tree": self.tree, "commit": self.commit, **properties}.items():
            ElementTree.SubElement(listed, "property", name=name, value=value)
        for case in cases:
            element = ElementTree.SubElement(suite, "testcase", classname=self.part, name=case.name)
            element.set("time", f"{case.duration_s:.3f}")
            if case.outcome in _ELEMENTS:
                ElementTree.SubElement(element, _ELEMENTS[case.outcome]).text = case.detail
        ElementTree.indent(suite)
        text = ElementTree.tostring(suite, encoding="unicode")
        write_atomic(self.directory / file_name, _NOT_XML.sub("\ufffd", text))


def file_of(name: str) -> str:
    """Return the test file of a node id."""
    return name.partition("::")[0]


def directories_of(part: str) -> list[Path]:
    """Return the directories of a part's attempts, oldest first. They are numbered, because clocks can step back."""
    directories = [path for path in (DIRECTORY / part).glob("*") if path.name.isdecimal()]
    return sorted(directories, key=lambda path: int(path.name))


def _read(path: Path) -> tuple[dict[str, str], list[Case]]:
    try:
        suite = ElementTree.parse(path).getroot()
    except ElementTree.ParseError as error:
        raise OSError(f"{path} is damaged ({error}); delete {path.parent}") from None
    properties = {element.attrib["name"]: element.attrib["value"] for element in suite.iter("property")}
    if properties.get("version") != VERSION:
        raise OSError(f"{path} is not a test record of version {VERSION}; delete {path.parent}")
    return properties, [_read_case(element) for element in suite.iter("testcase")]


def _read_case(element: ElementTree.Element) -> Case:
    case = Case(element.attrib["name"], duration_s=float(element.attrib["time"]))
    for outcome, tag in _ELEMENTS.items():
        detail = element.findtext(tag)
        if detail is not None:
            case.outcome = outcome
            case.detail = detail
    return case
