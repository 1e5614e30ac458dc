"""Runs an owner's console on loopback, and fills in its forms as a browser does."""

import asyncio
import contextlib
import html
import pickle
import re
import threading

import httpx

from edge.console import users
from edge.console.server import Console
from edge.site_file import ConsoleSettings
from fl.system.network.ports import free_port


@contextlib.contextmanager
def running(home, address="", **settings):
    """Yield a console with its ``url`` and its application's ``state``."""
    address = address or f"127.0.0.1:{free_port(reserve=True)}"
    console = Console(home, ConsoleSettings(address=address, **settings))
    console.url = f"{'https' if 'tls_cert' in settings else 'http'}://{address}"
    console.state = console.config.app.state
    thread = threading.Thread(target=console.run, args=([console.socket],))
    thread.start()
    try:
        yield console
    finally:
        console.should_exit = True
        thread.join()


async def run_in_thread(job):
    """Stands for ``worker._run`` in the required tier, where a process for each page is too slow."""
    function, arguments = pickle.loads(job)
    return await asyncio.to_thread(function, *arguments)


def client(url, verify=False):
    options = {"follow_redirects": True, "trust_env": False, "timeout": 120}
    return httpx.Client(base_url=url, headers={"origin": url}, verify=verify, **options)


def submit_form(http, page, action, **typed):
    """Send the form of a page whose address ends with ``action``. Checkboxes are left empty."""
    path, inputs = re.search(rf'(?s)action="([^"]*/{action})"(.*?)</form>', page.text).groups()
    fields = re.findall(r'<input (?:type="(?:hidden|date)" )?name="(\w+)" value="([^"]*)"', inputs)
    return http.post(path, data={name: html.unescape(value) for name, value in fields} | typed)


def sign_in(http, home, name="Kari", path="/"):
    """Add a user, and follow a link through the sign-in page."""
    return submit_form(http, http.get(path), "sign-in", token=users.add(home, name))
