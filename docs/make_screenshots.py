"""Generates the screenshots in ``docs/screenshots``, from real pages in Chromium.

python docs/make_screenshots.py [NAME …]

Needs Chromium and the extra ``dev``. The README's screenshot, ``digits``, shows a real run at three local sites. The
others show seeded sample data, dated today.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from typing import Any  # noqa: E402

from PIL import Image  # noqa: E402
from playwright.sync_api import Browser  # noqa: E402
from sqlalchemy import update  # noqa: E402

from edge.console import users  # noqa: E402
from fl import console  # noqa: E402
from fl.system.processes.supervision import Group  # noqa: E402
from server import web  # noqa: E402
from server.store.tables import Site  # noqa: E402
from tests.support import console_seeds, control_planes, history_seeds, seeded_details, seeds  # noqa: E402
from tests.support.browser import launched, served  # noqa: E402
from tests.support.releases import NORTH, Fleet  # noqa: E402

FOLDER = ROOT / "docs" / "screenshots"
FL = [sys.executable, "-m", "fl.cli"]
SHOTS: dict[str, tuple[str, str, int, int]] = {
    "digits": ("/runs/1", "light", 1180, 840),
    "fleet": ("/", "light", 1180, 900),
    "history": ("/#history", "light", 1180, 900),
    "site": ("/sites/clinic-0006", "light", 1180, 900),
    "runs": ("/runs?sort=accuracy", "light", 1180, 860),
    "run": ("/runs/1?round=17", "light", 1180, 1300),
    "compare": ("/compare?run=1&run=3", "dark", 1180, 1290),
    "models": ("/models", "light", 1180, 760),
    "model": ("/models/2", "light", 1180, 900),
    "releases": ("/models", "light", 1180, 485),
    "admin": ("/admin/users", "light", 1180, 660),
    "phone": ("/runs/1", "dark", 390, 844),
    "console": ("/studies/{study}", "light", 1180, 1120),
}
"""By screenshot: the page's path and an optional element, the colour scheme, and the viewport's width and height."""

MAX_BYTES = 100_000
VIVID = 60
"""Minimum difference between the largest and smallest channel of a colour that is not grey."""


def training_centre(folder: Path) -> Any:
    """Return a control plane with sample sites, runs and models."""
    control_plane = control_planes.create(folder)
    seeds.fill(control_plane.store, control_plane.actions.home.models, time.time())
    seeded_details.add(control_plane.store, control_plane.actions.home, time.time())
    history_seeds.fill(control_plane.store, time.time())
    for name, role, projects in (("bob", "operator", ["radiology"]), ("eve", "viewer", ["radiology", "sepsis"])):
        control_plane.users.add_user(control_planes.OPERATOR, name, role, projects)
        control_plane.users.add_token(control_planes.OPERATOR, name)
    return control_plane


def keep_online(control_plane: Any) -> None:
    """Renew the last contact of the sample sites that are online, because the screenshots take over a minute."""
    with control_plane.store.write() as session:
        online = update(Site).where(Site.seen_s > time.time() - 300)
        session.execute(online.values(seen_s=time.time() - 5, holds_until_s=0.0))


def serving_centre(folder: Path) -> Any:
    """Return a control plane with a release that two canaries serve."""
    fleet: Any = Fleet(folder)
    fleet.now_s -= 7200
    fleet.roll_out()
    fleet.report("lyon", 1, "active", requests=96_310, errors=2, p95_ms=4.0)
    fleet.wait(7200, offline=["lyon"])
    fleet.release(2, canary=NORTH, soak_s=86_400)
    fleet.report("berlin", 2, "active", requests=41_202, errors=0, p95_ms=3.0, drift=("crp",))
    fleet.report("oslo", 2, "active", requests=8_455, errors=0, p95_ms=2.0)
    fleet.advance()
    return fleet.control_plane


@contextlib.contextmanager
def dashboard(control_plane: Any) -> Iterator[str]:
    """Serve a control plane's dashboard; yield its address and an access token."""
    web.install(control_plane.app)
    control_plane.users.add_user(control_planes.OPERATOR, "ada", "admin", ("*",))
    with contextlib.closing(control_plane.store), served(control_plane.app) as address:
        yield f"{address} {control_plane.users.add_token(control_planes.OPERATOR, 'ada').secret}"


@contextlib.contextmanager
def owners_console(folder: Path) -> Iterator[tuple[str, str]]:
    """Serve a site at which the tutorial's study waits; yield its address with an access token, and the study's ID."""
    home = console_seeds.hospital(folder)
    entry = console_seeds.submit_tutorial(home)
    with served(console_seeds.console_of(home)) as address:
        yield f"{address} {users.add(home, 'officer')}", entry.id


@contextlib.contextmanager
def trained_federation(folder: Path) -> Iterator[str]:
    """Train the digits example at three local sites; yield the dashboard's address and an access token."""
    folder.mkdir()
    log = folder / "up.log"
    token_file = folder / "token"
    home = ["--home", str(folder / "home")]
    sites = ["--num-sites", "3", "--task", "digits", "--split", "dirichlet", "--alpha", "1.0"]
    with Group(grace_s=15) as group:
        group.start("fl up", [*FL, "up", *sites, *home], env=os.environ, log=log)
        group.wait(lambda: "ready at" in log.read_text(), what="the federation", timeout_s=300, say=console.say)
        (address,) = re.findall(r"the control plane is at (\S+)", log.read_text())
        add_user = ["server", "user", "add", "ada", "--role", "admin", "--out", str(token_file)]
        start_run = ["run", "start", "examples/digits/run.toml", "--set", "run.rounds=10"]
        for command in (add_user, start_run):
            subprocess.run([*FL, *command, *home], cwd=ROOT, check=True, timeout=600)
        yield f"{address} {token_file.read_text().strip()}"


def small(png: bytes) -> bytes:
    """Reduce an image to 256 colours: the 128 most frequent, and the 128 most frequent that are not grey.

    A palette by frequency alone would turn the few red and yellow status dots grey.
    """
    image = Image.open(io.BytesIO(png)).convert("RGB")
    counted: Any = sorted(image.getcolors(1 << 24) or (), reverse=True)
    vivid = [colour for _, colour in counted if max(colour) - min(colour) > VIVID]
    kept = dict.fromkeys([colour for _, colour in counted[:128]] + vivid[:128])
    palette = Image.new("P", (1, 1))
    palette.putpalette([part for colour in kept for part in colour])
    out = io.BytesIO()
    image.quantize(palette=palette, dither=Image.Dither.NONE).save(out, "PNG", optimize=True)
    return out.getvalue()


def capture(browser: Browser, name: str, login: str, study_id: str = "") -> None:
    """Sign in with an address and an access token, and write one screenshot."""
    address, token = login.split()
    path, scheme, width, height = SHOTS[name]
    path, _, element = path.format(study=study_id).partition("#")
    with browser.new_context(
        base_url=address,
        color_scheme="dark" if scheme == "dark" else "light",
        viewport={"width": width, "height": height},
        ignore_https_errors=True,  # a local federation has its own CA
    ) as context:
        page = context.new_page()
        page.goto(f"/sign-in?to={path}".replace("&", "%26"))
        page.get_by_label("Access token").fill(token)
        page.get_by_role("button", name="Sign in").click()
        page.get_by_role("button", name="Sign out").wait_for()
        page.wait_for_timeout(3000)  # parts that are fetched after the page
        content = small((page.locator(f"#{element}") if element else page).screenshot())
    assert len(content) <= MAX_BYTES, f"{name} has {len(content)} bytes"
    (FOLDER / f"{name}.png").write_bytes(content)
    console.say(f"docs/screenshots/{name}.png: {len(content) / 1000:.0f} KB")


def main(names: list[str]) -> None:
    """Generate the named screenshots, or all of them."""
    FOLDER.mkdir(exist_ok=True)
    names = names or list(SHOTS)
    with tempfile.TemporaryDirectory() as folder:
        if "digits" in names:
            with trained_federation(Path(folder, "digits")) as login, launched() as browser:
                capture(browser, "digits", login)
        if "console" in names:
            with owners_console(Path(folder, "hospital")) as (login, study_id), launched() as browser:
                capture(browser, "console", login, study_id)
        if "releases" in names:
            with dashboard(serving_centre(Path(folder, "serving"))) as login, launched() as browser:
                capture(browser, "releases", login)
        training_names = [name for name in names if name not in ("digits", "console", "releases")]
        if training_names:
            control_plane = training_centre(Path(folder, "training"))
            with dashboard(control_plane) as login, launched() as browser:
                for name in training_names:
                    keep_online(control_plane)
                    capture(browser, name, login)


if __name__ == "__main__":
    main(sys.argv[1:])
