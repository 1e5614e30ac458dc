"""MkDocs hooks that build the site from the Markdown that GitHub shows, without changing it.

The site mirrors the repository, so relative links work in both. The navigation is the list in ``docs/README.md``. The
Python API reference has one generated page for each package in ``docs/reference/python-api.md``.
"""

from __future__ import annotations

import importlib
import re
import sys
import typing
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parent.parent
API_INDEX = "docs/reference/python-api.md"
PACKAGES = re.findall(r"^## `([\w.]+)`$", (ROOT / API_INDEX).read_text(encoding="utf-8"), re.MULTILINE)
MERMAID = Path(sys.prefix, "mermaid.min.js")
"""Downloaded by ``make docs``. Without it, the theme loads Mermaid from a CDN."""

MOVED = {
    "coming-from-flower": "reference/flower-apps#flower-terms-and-their-equivalents",
    "how-to/air-gap-bundle": "how-to/build-a-bundle",
    "how-to/build-images": "how-to/install-a-site-on-kubernetes#build-the-images",
    "how-to/collect-logs": "how-to/monitor-a-centre#collect-logs",
    "how-to/compare-with-baselines": "how-to/report-with-confidence#compare-with-local-and-pooled-training",
    "how-to/evaluation-split": "how-to/evaluate-training#the-trainevaluation-split",
    "how-to/fine-tune-a-chat-model": "how-to/train-large-models#fine-tune-a-chat-model",
    "how-to/forecast-a-run": "how-to/compare-runs#forecast-a-run",
    "how-to/keep-client-state": "how-to/use-a-flower-app#keep-client-state",
    "how-to/keep-site-state": "how-to/write-a-task#keep-state-at-the-sites",
    "how-to/manage-pipelines-with-gitops": "how-to/automate-retraining#manage-pipelines-with-gitops",
    "how-to/metrics-and-learning-rates": "how-to/evaluate-training#choose-metrics-and-hyperparameters",
    "how-to/monitor-with-prometheus": "how-to/monitor-a-centre#scrape-prometheus-metrics",
    "how-to/notifications": "how-to/monitor-a-centre#send-notifications",
    "how-to/operate-a-flower-app": "how-to/use-a-flower-app#pause-and-resume",
    "how-to/organise-runs": "how-to/compare-runs#tag-sort-and-compare-runs",
    "how-to/personalise-models": "how-to/choose-a-strategy#personalise-models",
    "how-to/predict": "how-to/serve-a-model#predict-without-a-server",
    "how-to/read-a-report": "how-to/compare-runs#read-a-report",
    "how-to/read-a-simulation": "how-to/compare-runs#compare-simulations",
    "how-to/resume-a-flower-app": "how-to/use-a-flower-app#pause-and-resume",
    "how-to/retention": "how-to/run-a-centre#delete-old-runs",
    "how-to/run-tasks-at-a-site": "how-to/run-a-site#run-tasks-at-a-site",
    "how-to/serve-at-a-site": "how-to/release-a-model#serve-released-models-at-a-site",
    "how-to/serve-with-kserve": "how-to/serve-on-kubernetes#serve-with-kserve-or-knative",
    "how-to/simulate-a-flower-app": "how-to/use-a-flower-app#simulate-a-flower-app",
    "how-to/supply-an-environment": "how-to/host-a-project#supply-an-environment-for-scripts",
    "how-to/supply-app-dependencies": "how-to/host-a-project#supply-what-is-lacking",
    "how-to/test-a-host": "how-to/test-a-site#test-a-host-with-real-k3s-or-microk8s",
    "how-to/use-kubeflow-pipelines": "how-to/automate-retraining#use-kubeflow-pipelines",
    "how-to/use-postgresql": "how-to/run-a-centre#use-postgresql",
    "how-to/use-the-flwr-cli": "how-to/use-a-flower-app#use-flowers-cli",
    "how-to/write-a-strategy": "how-to/choose-a-strategy#write-a-custom-strategy",
    "how-to/write-an-analysis": "how-to/federated-statistics#write-a-custom-analysis",
    "notation": "reference/notation",
}
"""Earlier addresses below ``docs``, each with the page and section to which it redirects."""


def on_config(config: MkDocsConfig) -> None:
    """Build the navigation, and give headings the anchors that GitHub gives them."""
    config.nav = [{"Home": "README.md"}, {"Contents": "docs/README.md"}, *_navigation()]
    config.mdx_configs["toc"]["slugify"] = lambda text, _: re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
    if MERMAID.is_file():
        config.extra_javascript.append(MERMAID.name)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Replace the content of ``docs_dir`` by the repository's pages, the files they link to, and the API pages."""
    patterns = ("*.md", "docs/**/*.md", "examples/README.md", "examples/*/README.md", "benchmarks/README.md")
    pages = [page for pattern in patterns for page in ROOT.glob(pattern)]
    linked = {
        (page.parent / target).resolve()
        for page in pages
        for target in re.findall(r"\]\(([^)#:\s]+)\)", page.read_text(encoding="utf-8"))
    }
    site = [file for file in files if file.src_dir != config.docs_dir]
    for path in sorted({*pages, *filter(Path.is_file, linked)}):
        site.append(File(path.relative_to(ROOT).as_posix(), str(ROOT), config.site_dir, config.use_directory_urls))
    documented: set[str] = set()
    for package in PACKAGES:
        site.append(File.generated(config, _api_path(package), content=_api_page(package, documented)))
    if MERMAID.is_file():
        site.append(File.generated(config, MERMAID.name, abs_src_path=str(MERMAID)))
    return Files(site)


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Turn the file name after a code block's language, which GitHub ignores, into the block's title."""
    return re.sub(r"^( *```\w+) (\S+)$", r'\1 title="\2"', markdown, flags=re.MULTILINE)


def on_post_build(config: MkDocsConfig) -> None:
    """Write a redirect at each earlier address."""
    for earlier, moved in MOVED.items():
        page, separator, section = moved.partition("#")
        target = f"{'../' * earlier.count('/')}{page}.html{separator}{section}"
        Path(config.site_dir, "docs", f"{earlier}.html").write_text(
            f'<!doctype html><meta charset="utf-8"><meta http-equiv="refresh" content="0; url={target}">'
            f'<title>Moved</title><a href="{target}">This page has moved.</a>\n',
            encoding="utf-8",
        )


def _navigation() -> list[dict[str, Any]]:
    """Return a section for each heading of the index, with the link that starts each of its list items."""
    sections = []
    for section in (ROOT / "docs/README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        entries: list[dict[str, Any]] = []
        for title, target in re.findall(r"^\* \[([^\]]+)\]\(([^)]+\.md)\)", section, re.MULTILINE):
            path = (ROOT / "docs" / target).resolve().relative_to(ROOT).as_posix()
            packages = [{package: _api_path(package)} for package in PACKAGES]
            entries.append({title.replace("`", ""): [{"Overview": path}, *packages] if path == API_INDEX else path})
        sections.append({section.partition("\n")[0]: entries})
    return sections


def _api_path(package: str) -> str:
    return f"docs/reference/python/{package}.md"


def _api_page(package: str, documented: set[str]) -> str:
    """Return mkdocstrings directives for a package's exports, or links for those that an earlier page documents."""
    module = importlib.import_module(package)
    lines = [f"# Python API: `{package}`"]
    for name in module.__all__:
        value = getattr(module, name)
        path = f"{value.__module__}.{value.__name__}" if callable(value) else value.__name__
        if typing.get_origin(value):  # a type alias
            path = f"{package}.{name}"
        if path in documented:
            lines.append(f"## {name}\n\nSee [`{name}`][{path}].")
        else:
            lines.append(f"::: {path}\n    options: {{heading: {name}, toc_label: {name}}}")
        documented.add(path)
    return "\n\n".join(lines)
