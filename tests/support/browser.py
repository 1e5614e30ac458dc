"""Chromium for tests of pages, and for the screenshots of the documentation; driven by Playwright."""

from __future__ import annotations

import contextlib
import shutil
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import uvicorn
from playwright.sync_api import Browser, ConsoleMessage, Page, sync_playwright
from starlette.types import ASGIApp

AXE = Path(__file__).parent / "axe" / "axe.min.js"
CHROMIUM = shutil.which("chromium") or ""
MISSING = "chromium is not installed: apt-get install chromium"


@contextlib.contextmanager
def launched() -> Iterator[Browser]:
    """Launch the system's Chromium."""
    assert CHROMIUM, MISSING
    with sync_playwright() as play:
        running = play.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        try:
            yield running
        finally:
            running.close()


@contextlib.contextmanager
def served(app: ASGIApp) -> Iterator[str]:
    """Serve an application on loopback, and yield its address."""
    server = uvicorn.Server(uvicorn.Config(app, ws="none", log_config=None, access_log=False))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


class Watched:
    """Records a page's errors, console output and requests since creation or the last ``clear``.

    Attributes:
        errors: Script exceptions and browser errors, such as blocked scripts and failed requests.
        said: Other console messages.
        asked: Requested URLs.
    """

    def __init__(self, page: Page) -> None:
        self.errors: list[str] = []
        self.said: list[str] = []
        self.asked: list[str] = []
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", self._on_console)
        page.on("request", lambda request: self.asked.append(request.url))

    def clear(self) -> None:
        """Discard the recordings."""
        for kind in (self.errors, self.said, self.asked):
            kind.clear()

    def _on_console(self, message: ConsoleMessage) -> None:
        (self.errors if message.type == "error" else self.said).append(message.text)


def serious(page: Page) -> list[str]:
    """Return the accessibility violations that axe rates serious or critical."""
    page.evaluate(AXE.read_text())
    found = page.evaluate("axe.run(document)")["violations"]
    return [
        f"{one['id']}: {one['help']}: {one['nodes'][0]['html'][:200]}"
        for one in found
        if one["impact"] in ("serious", "critical")
    ]


def is_as_wide_as_the_screen(page: Page) -> bool:
    """Return whether the page fits without horizontal scrolling."""
    size = page.viewport_size
    assert size is not None
    return int(page.evaluate("document.documentElement.scrollWidth")) <= size["width"]


def point_at(page: Page, selector: str, x_share: float) -> None:
    """Move the pointer over the first element of a selector, to a fraction of its width."""
    found = page.locator(selector).first
    found.scroll_into_view_if_needed()
    box = found.bounding_box()
    assert box is not None
    page.mouse.move(box["x"] + x_share * box["width"], box["y"] + box["height"] / 2)
