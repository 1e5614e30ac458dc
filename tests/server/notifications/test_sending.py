"""Delivery to real webhook and SMTP servers on loopback, including misbehaving ones."""

import socket
import subprocess
import sys

import pytest

from fl.errors import ConfigError, UnreachableError
from fl.notify import email, webhook
from fl.notify.errors import DeliveryRejectedError
from fl.notify.messages import Message
from server.settings.notify import EmailConfig, WebhookConfig
from tests.support.pages import ROOT
from tests.support.post import (
    PASSWORD,
    SECRET,
    TAKEN,
    Certificate,
    Webhook,
    drip,
    hang,
    mail_server,
    secret_file,
    speaking,
)

MESSAGE = Message(
    id="0f" * 16,
    kind="run.failed",
    subject="r1",
    at_s=1_800_000_000.5,
    summary="run r1 failed: round 2: 0 sites online",
    action="fl run show r1",
)
CENTRE = "fl.example.org"


@pytest.fixture
def short(monkeypatch):
    """Shorten the timeouts to half a second."""
    monkeypatch.setattr(webhook, "TIMEOUT_S", 0.5)
    monkeypatch.setattr(email, "TIMEOUT_S", 0.5)


@pytest.fixture
def hook(tmp_path):
    """Sends the message to a webhook."""
    secret = secret_file(tmp_path, SECRET)
    return lambda url, **changes: (
        webhook.send(
            WebhookConfig(**{"url": url, "secret_file": secret, **changes}),
            MESSAGE,
            CENTRE,
            timeout_s=webhook.TIMEOUT_S,
        ).description
    )


@pytest.fixture
def mail(tmp_path):
    """Sends messages to a mail server."""
    password = secret_file(tmp_path, PASSWORD)

    def mail(server, messages=(MESSAGE,), **changes):
        facts = {"to": ("night@example.org",), "sender": "fl@example.org", "server": server}
        facts |= {"user": "fedfleet", "password_file": password}
        return email.send(EmailConfig(**facts | changes), messages, CENTRE, timeout_s=email.TIMEOUT_S).description

    return mail


# ---- webhooks ----


def test_a_webhook_gets_what_the_library_of_standard_webhooks_verifies(hook):
    import standardwebhooks

    with Webhook() as server:
        assert hook(server.url) == "127.0.0.1 answered 204 No Content"
    ((headers, body),) = server.heard
    assert standardwebhooks.Webhook(SECRET).verify(body, headers) == {
        "type": "run.failed",
        "timestamp": "2027-01-15T08:00:00.500000Z",
        "data": {
            "centre": CENTRE,
            "subject": "r1",
            "summary": "run r1 failed: round 2: 0 sites online",
            "action": "fl run show r1",
        },
    }
    assert headers["webhook-id"] == MESSAGE.id
    with pytest.raises(standardwebhooks.WebhookVerificationError):
        standardwebhooks.Webhook(SECRET).verify(body + b" ", headers)


@pytest.mark.parametrize("talk", [hang, drip])
def test_a_hanging_or_slow_webhook_times_out(hook, short, talk):
    with speaking(talk) as address, pytest.raises(UnreachableError, match=r"did not answer within 0\.5 s"):
        hook(f"http://{address}")


def test_status_500_is_a_failed_delivery(hook):
    with (
        Webhook(b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n") as server,
        pytest.raises(DeliveryRejectedError, match="answered 500 Internal Server Error"),
    ):
        hook(server.url)


def test_a_surplus_response_is_not_used_for_the_next_request(hook):
    bad = b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n"
    with Webhook(TAKEN + bad, bad + TAKEN) as server:
        assert "204" in hook(server.url)
        with pytest.raises(DeliveryRejectedError, match="503 Busy"):
            hook(server.url)


def test_a_redirect_is_not_followed(hook):
    with Webhook() as other:
        away = f"HTTP/1.1 307 Temporary Redirect\r\nlocation: {other.url}\r\ncontent-length: 0\r\n\r\n"
        with Webhook(away.encode()) as server, pytest.raises(DeliveryRejectedError, match="redirects are not followed"):
            hook(server.url)
        assert other.heard == []


def test_a_webhook_needs_a_matching_certificate_from_a_trusted_ca(hook, tmp_path):
    certificate = Certificate(tmp_path, "127.0.0.1")
    with Webhook(certificate=certificate) as server:
        assert "204" in hook(server.url, ca_file=certificate.ca_file)
        with pytest.raises(UnreachableError, match="certificate verify failed"):
            hook(server.url)
    other = Certificate(tmp_path, "other.example.org")
    with Webhook(certificate=other) as server, pytest.raises(UnreachableError, match=r"not valid for '127\.0\.0\.1'"):
        hook(server.url, ca_file=other.ca_file)
    assert server.heard == []


def test_a_refused_connection_is_reported(hook):
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    with pytest.raises(UnreachableError, match=r"127\.0\.0\.1: (Connection refused|All connection attempts failed)"):
        hook(f"http://127.0.0.1:{port}")


@pytest.mark.parametrize("text", ["not base64!", "whsec_c2hvcnQ=", "whsec_"])
def test_an_invalid_secret_is_refused_with_a_hint(hook, tmp_path, text):
    with pytest.raises(ConfigError, match="does not contain a valid webhook secret") as caught:
        hook("http://127.0.0.1:1", secret_file=secret_file(tmp_path, text))
    assert "head -c 32 /dev/urandom" in caught.value.hint


# ---- e-mail ----


@pytest.mark.parametrize("encryption", ["starttls", "tls"])
def test_a_mail_arrives_over_tls_with_a_password(mail, tmp_path, encryption):
    certificate = Certificate(tmp_path, "127.0.0.1")
    with mail_server(certificate, is_tls=encryption == "tls") as (address, mails):
        assert mail(address, encryption=encryption, ca_file=certificate.ca_file) == "127.0.0.1 accepted the e-mail"
    ((to, got),) = mails
    assert to == ["night@example.org"]
    assert got["subject"] == "fl.example.org: run r1 failed: round 2: 0 sites online"
    assert got["from"] == "fedfleet <fl@example.org>"
    text = got.get_content().replace("\r\n", "\n")
    assert "2027-01-15 08:00 UTC  run r1 failed: round 2: 0 sites online\n    fl run show r1" in text


def test_several_messages_are_one_mail(mail):
    with mail_server() as (address, mails):
        mail(address, [MESSAGE] * 60, encryption="none", user="", password_file=None)
    ((_, got),) = mails
    assert got["subject"].endswith("0 sites online, and 59 more")
    assert got.get_content().count("fl run show r1") == 50
    assert "10 more: fl run list" in got.get_content()


def test_a_wrong_password_is_reported_without_revealing_it(mail, tmp_path):
    certificate = Certificate(tmp_path, "127.0.0.1")
    wrong = secret_file(tmp_path, "correct horse")
    with mail_server(certificate) as (address, mails), pytest.raises(DeliveryRejectedError) as caught:
        mail(address, ca_file=certificate.ca_file, password_file=wrong)
    assert caught.value.message == "127.0.0.1 refuses the user fedfleet or the password (535)"
    assert mails == []


def test_a_non_ascii_password_is_refused_without_revealing_it(mail, tmp_path):
    with pytest.raises(ConfigError, match="contains non-ASCII characters") as caught:
        mail("127.0.0.1:1", password_file=secret_file(tmp_path, "schlüssel"))
    assert "ü" not in caught.value.message


def test_a_mail_server_of_another_name_gets_no_password(mail, tmp_path):
    certificate = Certificate(tmp_path, "other.example.org")
    for encryption in ("starttls", "tls"):
        with (
            mail_server(certificate, is_tls=encryption == "tls") as (address, mails),
            pytest.raises(UnreachableError, match=r"not valid for '127\.0\.0\.1'"),
        ):
            mail(address, encryption=encryption, ca_file=certificate.ca_file)
        assert mails == []


def test_a_mail_server_without_tls_gets_no_password(mail):
    with mail_server() as (address, mails), pytest.raises(UnreachableError, match="STARTTLS"):
        mail(address)
    assert mails == []


def test_rejected_recipients_are_named_and_the_others_get_the_email(mail):
    options = {"encryption": "none", "user": "", "password_file": None}
    takes = lambda address: "250 OK" if address.startswith("night") else "550 no such mailbox"  # noqa: E731
    with mail_server(takes=takes) as (address, mails):
        response = mail(address, to=("night@example.org", "day@example.org"), **options)
        assert response == "127.0.0.1 accepted the e-mail, but refuses day@example.org (550 no such mailbox)"
        with pytest.raises(DeliveryRejectedError, match=r"refuses day@example\.org"):
            mail(address, to=("day@example.org",), **options)
    assert len(mails) == 1


@pytest.mark.parametrize("talk", [hang, drip])
@pytest.mark.parametrize("encryption", ["starttls", "tls"])
def test_a_hanging_or_slow_mail_server_times_out(mail, short, talk, encryption):
    with speaking(talk) as address, pytest.raises(UnreachableError, match=r"127\.0\.0\.1"):
        mail(address, encryption=encryption)


def test_an_accepted_email_counts_even_if_the_server_replies_twice(mail):
    def talk(connection):
        file, is_data = connection.makefile("rb"), False
        connection.sendall(b"220 mail\r\n")
        for line in file:
            if is_data and line != b".\r\n":
                continue
            if is_data:
                connection.sendall(b"250 taken\r\n250 taken\r\n")
            else:
                connection.sendall(b"354 go on\r\n" if line.startswith(b"data") else b"250 OK\r\n")
            is_data = line.startswith(b"data")

    with speaking(talk) as address:
        assert mail(address, encryption="none", user="", password_file=None) == "127.0.0.1 accepted the e-mail"


def test_a_runs_text_cannot_inject_email_headers(mail):
    from fl.notify.messages import one_line

    summary = one_line("run a failed:\r\nBcc: all@example.org\r\n\r\n<b>\u202eé 機</b>")
    message = Message(id="a", kind="run.failed", subject="a", at_s=0, summary=summary, action="")
    with mail_server() as (address, mails):
        mail(address, [message], encryption="none", user="", password_file=None)
    ((to, got),) = mails
    assert (to, got["bcc"], got.get_content_type()) == (["night@example.org"], None, "text/plain")
    assert got["subject"] == "fl.example.org: run a failed: Bcc: all@example.org <b> é 機</b>"


def test_the_example_prints_each_message_once_and_nothing_that_others_signed(hook, tmp_path):
    example = ROOT / "examples" / "webhook" / "receive.py"
    argv = [sys.executable, str(example), str(secret_file(tmp_path, SECRET)), "0"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as receiver:
        try:
            url = receiver.stdout.readline().removeprefix("listening at ").strip()
            with pytest.raises(DeliveryRejectedError, match="401 not signed with our secret"):
                hook(url, secret_file=secret_file(tmp_path, f"whsec_{'A' * 32}"))
            assert hook(url) == hook(url) == "127.0.0.1 answered 204 No Content"
        finally:
            receiver.terminate()
        assert receiver.stdout.read() == "2027-01-15T08:00  run.failed  run r1 failed: round 2: 0 sites online\n"
