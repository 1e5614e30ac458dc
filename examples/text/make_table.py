"""Write docstrings.csv and held_out.csv: first lines of standard library docstrings, labelled by package."""

import ast
import csv
import random
import sysconfig
from pathlib import Path

PACKAGES = ("asyncio", "email", "logging", "xml")


def lines_of(package: str) -> set[str]:
    found = set()
    for file in Path(sysconfig.get_path("stdlib"), package).rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                found.add((ast.get_docstring(node) or "").partition("\n")[0])
    return {line for line in found if len(line.split()) > 3}


def main(directory: Path) -> None:
    rows = sorted({line: package for package in PACKAGES for line in lines_of(package)}.items())
    random.Random(1).shuffle(rows)  # noqa: S311
    kept = len(rows) // 3
    for name, some in {"docstrings.csv": rows[kept:], "held_out.csv": rows[:kept]}.items():
        with (directory / name).open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("text", "package"), *some])


if __name__ == "__main__":
    main(Path(__file__).parent)
