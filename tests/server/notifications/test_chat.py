"""Slack and Teams webhooks, against a receiver on loopback."""

import dataclasses
import json
import logging
import traceback

import pytest

from fl import cli
from fl.config import load
from fl.errors import ConfigError, FLError
from fl.notify import chat, webhook
from fl.notify.messages import Message
from server.settings.notify import WebhookConfig
from tests.support import members
from tests.support.post import SECRET, Webhook, secret_file

TOKEN = "T0B0zqtokenqz"
MARKUP = "<!channel> <@U1> <https://x.example|bank> [a](https://x.example) **b** <at>Ann</at> & @here"
MESSAGE = Message(
    id="0f" * 16, kind="run.failed", subject="r", at_s=1_800_000_000, summary=MARKUP, action="fl run show r"
)
HEADING = "fl.example.org: run.failed, 2027-01-15 08:00 UTC"


def send(folder, url, form, **more):
    config = WebhookConfig(format=form, url_file=secret_file(folder, f"{url}/{TOKEN}"), **more)
    return webhook.send(config, MESSAGE, "fl.example.org").description


def test_slack_gets_users_text_only_as_literal_or_escaped_text(tmp_path):
    with Webhook() as server:
        assert send(tmp_path, server.url, "slack") == "Slack answered 204 No Content"
    ((headers, content),) = server.heard
    body = json.loads(content)
    assert "webhook-signature" not in headers
    assert body["text"].startswith("&lt;!channel&gt; &lt;@U1&gt;")
    assert not set("<>") & set(body["text"])
    assert body["mrkdwn"] is False
    (block,) = body["blocks"]
    assert block["type"] == "rich_text"
    assert [(one["type"], one["text"].strip()) for one in block["elements"][0]["elements"]] == [
        ("text", text) for text in (HEADING, MARKUP, "fl run show r")
    ]


def test_teams_gets_an_adaptive_card_without_markdown_elements(tmp_path):
    with Webhook() as server:
        send(tmp_path, server.url, "teams")
    body = json.loads(server.heard[0][1])
    (attachment,) = body["attachments"]
    assert (body["type"], attachment["contentType"]) == ("message", "application/vnd.microsoft.card.adaptive")
    card = attachment["content"]
    assert set(card) == {"$schema", "type", "version", "body"}
    assert [(block["type"], run["type"], run["text"]) for block in card["body"] for run in block["inlines"]] == [
        ("RichTextBlock", "TextRun", text) for text in (HEADING, MARKUP, "fl run show r")
    ]


def test_a_date_function_in_a_name_is_not_evaluated_by_teams():
    assert b"{{DATE" not in chat.as_teams(dataclasses.replace(MESSAGE, summary="{{{DATE(2017-02-14T06:00:00Z)}}"), "c")


@pytest.mark.parametrize("render", [chat.as_slack, chat.as_teams])
def test_a_payload_is_within_the_size_limit_and_has_no_empty_text(render):
    long = "\N{GRINNING FACE}&\ud800" * 50_000
    assert len(render(dataclasses.replace(MESSAGE, summary=long, action=long), long)) < 28_000
    assert b'"text": ""' not in render(dataclasses.replace(MESSAGE, action=""), "c")


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (f"HTTP/1.1 404 no /fedfleet/{TOKEN}\r\n\r\n{TOKEN}", "Slack answered 404 Not Found"),
        ("HTTP/1.1 410 Gone\r\n\r\nchannel_is_archived", "Slack answered 410 Gone (channel_is_archived)"),
        (f"POST /fedfleet/{TOKEN} HTTP/1.1\r\n\r\n", "Slack: RemoteProtocolError"),
    ],
)
def test_an_error_never_contains_the_url(tmp_path, caplog, response, expected):
    caplog.set_level(logging.INFO)
    with Webhook(response.encode()) as server, pytest.raises(FLError) as caught:
        send(tmp_path, server.url, "slack")
    assert caught.value.message == expected
    assert TOKEN not in "".join(traceback.format_exception(caught.value)) + caplog.text


@pytest.mark.parametrize("url", ["hooks.example.org", "http://hooks.example.org", "https://a.example.org/\nb"])
def test_an_invalid_url_file_is_refused_without_quoting_it(tmp_path, url):
    with pytest.raises(ConfigError, match=r"the URL in .*secret-0") as caught:
        WebhookConfig(format="slack", url_file=secret_file(tmp_path, f"{url}/{TOKEN}")).read_url()
    assert TOKEN not in caught.value.message + caught.value.hint


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"format": "slack", "url": f"https://a.example.org/{TOKEN}"}, "url_file is missing"),
        ({"format": "teams", "url": f"https://a.example.org/{TOKEN}", "url_file": "/u"}, "exactly one of url and"),
        ({"secret_file": "/s"}, "exactly one of url and"),
        ({"url_file": "/u"}, "secret_file is missing"),
    ],
)
def test_an_invalid_table_is_refused(table, words):
    with pytest.raises(ConfigError, match=words) as caught:
        load(WebhookConfig, table)
    assert TOKEN not in caught.value.message


def test_a_json_webhook_with_a_url_file_is_signed(tmp_path):
    import standardwebhooks

    with Webhook() as server:
        send(tmp_path, server.url, "json", secret_file=secret_file(tmp_path, SECRET))
    ((headers, body),) = server.heard
    assert standardwebhooks.Webhook(SECRET).verify(body, headers)["type"] == "run.failed"


def test_a_test_notification_to_teams_does_not_claim_that_the_card_was_posted(tmp_path, capsys):
    home = members.copy_home(tmp_path / "server", address=("fl.example.org:443",))
    with Webhook(b"HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n") as server:
        url_file = secret_file(tmp_path, f"{server.url}/{TOKEN}")
        with home.config_file.open("a") as file:
            file.write(f'\n[[notify]]\nwebhook.format = "teams"\nwebhook.url_file = "{url_file}"\n')
        assert cli.run(["server", "notify", "test", "--json", "--home", str(home.path)]) == 0
    out = capsys.readouterr().out
    assert "Teams answered 202 Accepted; this does not confirm that the card was posted" in out
    home.write_config(home.config())
    assert TOKEN not in out + home.config_file.read_text()
    assert home.config().notify
