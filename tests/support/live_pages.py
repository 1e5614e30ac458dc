"""Compares a page that was updated live with the same page after a reload."""

import difflib
import time

_SNAPSHOT = """() => {
  const body = document.body.cloneNode(true);
  for (const key of body.querySelectorAll("[name=form_key]")) key.remove();  // differs in each rendering
  for (const part of body.querySelectorAll("#live, #tip")) part.remove();
  const lines = (node) => node.nodeType === Node.ELEMENT_NODE
    ? [[node.nodeName, ...[...node.attributes].map((one) => `${one.name}=${one.value}`).sort()].join(" "),
       ...[...node.childNodes].flatMap(lines)]
    : [node.nodeValue.trim()].filter(Boolean);
  return [document.title, ...lines(body)];
}"""


def snapshot(page):
    """Return a page's title, and a line for each element and each text."""
    return page.evaluate(_SNAPSHOT)


def check_equals_reloaded(page, timeout_s=60):
    """Wait until a page equals a second tab that has just loaded its address."""
    deadline = time.monotonic() + timeout_s
    while True:
        other = page.context.new_page()
        other.goto(page.url)
        if other.locator("[data-from]").count():
            other.locator("[data-from] .tiles").wait_for()
        reloaded = snapshot(other)
        other.close()
        difference = list(difflib.unified_diff(snapshot(page), reloaded, "live", "reloaded", lineterm=""))
        if not difference:
            return
        assert time.monotonic() < deadline, "\n".join(difference)
        page.wait_for_timeout(500)


def sign_in(page, token):
    """Sign in with an access token."""
    page.goto("/sign-in")
    page.get_by_label("Access token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("button", name="Sign out").wait_for()
