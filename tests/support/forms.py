"""Read a page's forms and send them as a browser does, with any HTTP client. For the dashboard and the console."""

import dataclasses
import html
import json
import re
import secrets
import urllib.parse
from html.parser import HTMLParser

HTML = {"accept": "text/html"}
OWN_FIELDS = ("csrf", "form_key", "form_shown", "form_page")


@dataclasses.dataclass
class PageForm:
    """A form, with the values that a browser would send if the user changed nothing."""

    action: str
    fields: dict = dataclasses.field(default_factory=dict)
    """A list of values for each name."""

    def __getitem__(self, name):
        (value,) = self.fields[name]
        return value

    @property
    def shown(self):
        return json.loads(self["form_shown"])

    def filled(self, **values):
        """Return a copy with other values; a list for several checkboxes."""
        lists = {name: value if isinstance(value, list) else [value] for name, value in values.items()}
        return PageForm(self.action, self.fields | lists)

    def send(self, client, **options):
        origin = str(client.base_url).rstrip("/")
        return client.post(self.action, data=self.fields, headers=HTML | {"origin": origin}, **options)


class _Forms(HTMLParser):
    def __init__(self, text):
        super().__init__()
        self.forms = []
        self._fields = None
        self._select = None
        self._takes_text = None
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        name = attributes.get("name")
        if tag == "form" and attributes.get("method") == "post":
            self._fields = {}
            self.forms.append(PageForm(attributes["action"], self._fields))
        elif self._fields is None:
            return
        elif "formaction" in attributes:
            self.forms.append(PageForm(attributes["formaction"], self._fields))
        elif tag == "input" and name and attributes.get("type") != "checkbox":
            self._fields[name] = [attributes.get("value") or ""]
        elif tag == "input" and name and "checked" in attributes:
            self._fields.setdefault(name, []).append(attributes.get("value", "on"))
        elif tag == "select":
            self._select = name
        elif tag == "option" and self._select and ("selected" in attributes or self._select not in self._fields):
            self._fields[self._select] = [attributes.get("value", "")]
            self._takes_text = None if "value" in attributes else self._select
        elif tag == "textarea":
            self._fields[name] = [""]
            self._takes_text = name

    def handle_data(self, data):
        if self._takes_text:
            self._fields[self._takes_text] = [data.removeprefix("\n")]

    def handle_endtag(self, tag):
        self._takes_text = None
        if tag == "select":
            self._select = None
        elif tag == "form":
            self._fields = None


def forms_of(text):
    """Return the forms of a page that change something; one for each button with its own address."""
    return _Forms(text).forms


def form_in(text, action, **hidden):
    """Return a page's first form with this address and these values."""
    forms = forms_of(text)
    for form in forms:
        if form.action == action and all(form[name] == value for name, value in hidden.items()):
            return form
    raise AssertionError(f"no form {action} {hidden} among {[form.action for form in forms]}")


def open_form(client, page, action, **hidden):
    """Load a page, and return one of its forms."""
    return form_in(client.get(page, headers=HTML).text, action, **hidden)


def differences(text):
    """Return the rows of the page that refuses a stale form: what was shown and what is current, by label."""
    table = text.partition('class="narrow stale"')[2].partition("</table>")[0]
    rows = re.findall(r'<th scope="row">(.*?)</th><td>(.*?)</td><td>(.*?)</td>', table, re.DOTALL)
    return {html.unescape(label): (html.unescape(shown), html.unescape(current)) for label, shown, current in rows}


def post_current(client, action, csrf, fields):
    """Send a form that no page may offer, as if a page had just shown the current state, which a refusal names."""
    data = {"csrf": csrf, "form_key": secrets.token_urlsafe(32), "form_shown": "{}", **fields}
    first = client.post(action, data=data, headers=HTML, follow_redirects=False)
    state = {label: current for label, (_, current) in differences(first.text).items()}
    return client.post(action, data=data | {"form_shown": json.dumps(state)})  # a repetition, if the first one acted


def target_of(response):
    """Return the address to which a redirect to the sign-in page leads afterwards."""
    address = urllib.parse.urlsplit(response.headers["location"])
    assert (response.status_code, address.path) == (303, "/sign-in")
    return dict(urllib.parse.parse_qsl(address.query))["to"]
