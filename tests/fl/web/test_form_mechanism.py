"""The parts of the form mechanism that need no application."""

import asyncio
import pickle

import pytest
from starlette.responses import HTMLResponse, RedirectResponse

from fl.errors import InputError
from fl.web import refill
from fl.web.answers import MemoryAnswers
from fl.web.forms import Change, Form, HiddenFields, StaleFormError
from tests.support.errors import raises_error
from tests.support.forms import form_in, forms_of
from tests.support.html_page import Page

FIELDS = HiddenFields(csrf="csrf", page="/page?a=1")


def page_with(*controls, state=None):
    forms = [f'<form method="post" action="/do">{FIELDS(state)}{html}</form>' for html in controls]
    return f"<main>\n<details><summary>Do</summary>{''.join(forms)}</details></main>"


def parsed(form):
    return Form.parse(form.action, [(name, value) for name, values in form.fields.items() for value in values])


def sent(state=None, **values):
    return parsed(form_in(page_with("", state=state), "/do").filled(**values))


def test_a_stale_form_names_only_what_changed_also_in_another_process():
    form = sent({"Model": 4, "Reason": 'a "b"\n<c>', "Note": None})
    form.check({"Model": 4, "Reason": 'a "b"\n<c>', "Note": ""})
    with pytest.raises(StaleFormError) as caught:
        form.check({"Model": 3, "Note": None, "New": "x"})
    changes = pickle.loads(pickle.dumps(caught.value)).changes
    assert changes == (Change("Model", "4", "3"), Change("New", "not shown", "x"))


@pytest.mark.parametrize("shown", ["", "[]", "{", '{"a": "\\ud800"}', "[" * 5000])
def test_an_invalid_state_is_refused_in_one_line(shown):
    with raises_error(InputError, "incomplete_form"):
        sent(form_shown=shown).check_complete()


@pytest.mark.parametrize("page", ["//example.org", "https://example.org", "/\\example.org", "/\t/x", "/" + "x" * 600])
def test_a_form_leads_back_only_to_its_own_application(page):
    assert sent(form_page=page).page == "/"


def test_only_copies_of_a_request_share_an_identity():
    form = form_in(page_with('<input name="text" value="a">'), "/do")
    other_rendering = form_in(page_with('<input name="text" value="a">'), "/do")
    identity = parsed(form).identity
    assert parsed(form.filled(csrf="of a later session")).identity == identity
    assert parsed(form.filled(text="b")).identity != identity
    assert parsed(other_rendering).identity != identity


def test_input_returns_to_the_form_with_the_same_hidden_values():
    controls = (
        '<input type="hidden" name="row" value="{}"><input name="text" value="old"><input type="password" name="pin">'
        '<input type="checkbox" name="box" value="a" checked><input type="checkbox" name="box" value="b">'
        '<select name="one"><option selected>x</option><option>y</option></select><textarea name="long">old</textarea>'
    )
    rows = (controls.format(1), controls.format(2))
    typed = {"text": '"><script>', "box": "b", "one": "y", "long": "\n</textarea>&amp;"}
    form = form_in(page_with(*rows, state={"State": "then"}), "/do", row="2").filled(**typed)
    fresh = page_with(*rows, state={"State": "now"})
    html = refill.with_input(fresh, parsed(form.filled(pin="1234")))
    assert forms_of(html) == [forms_of(fresh)[0], form]
    assert Page(html).of("script") == []
    assert "open" in Page(html).of("details")[0]


def test_input_is_listed_if_its_form_is_gone():
    page = Page(refill.with_input("<main></main>", sent(reason="<b>mine</b>")))
    assert "no longer offers that action" in page.text
    assert "reason <b>mine</b>" in page.text


def test_copies_share_one_action_which_outlasts_the_first_connection():
    calls = []

    async def story():
        answers = MemoryAnswers()
        form = sent()
        may_finish = asyncio.Event()

        async def act():
            calls.append("act")
            await may_finish.wait()
            return RedirectResponse(f"/{len(calls)}", 303)

        first = asyncio.create_task(answers.once("ada", form, act))
        second = asyncio.create_task(answers.once("ada", form, act))
        while not calls:
            await asyncio.sleep(0)
        first.cancel()
        may_finish.set()
        return [await second, await answers.once("ada", form, act), await answers.once("bob", form, act)]

    assert [answer.headers["location"] for answer in asyncio.run(story())] == ["/1", "/1", "/2"]


def test_a_failure_is_not_kept():
    statuses = iter((503, 200, 500))

    async def act():
        return HTMLResponse("page", next(statuses))

    async def story():
        answers = MemoryAnswers()
        form = sent()
        return [(await answers.once("ada", form, act)).status_code for _ in range(3)]

    assert asyncio.run(story()) == [503, 200, 200]
