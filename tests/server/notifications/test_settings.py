"""``[[notify]]`` in ``server.toml``, and ``fl server notify``."""

import json

import pytest

from fl import cli
from fl.config import load
from fl.errors import ConfigError
from server.settings.control_plane import ControlPlaneConfig
from server.settings.server import ServerConfig
from tests.support import members
from tests.support.post import PASSWORD, SECRET, Webhook, mail_server, secret_file

WEBHOOK = {"url": "https://alerts.example.org/fl", "secret_file": "/etc/fedfleet/webhook-secret"}
EMAIL = {"to": ["night@example.org"], "sender": "fl@example.org", "server": "smtp.example.org:587"}


def read(*tables):
    return ControlPlaneConfig.of(load(ServerConfig, {"addresses": ["fl.example.org:1"], "notify": list(tables)})).notify


def test_a_recipients_name_defaults_to_its_type():
    assert [one.name for one in read({"webhook": WEBHOOK}, {"email": EMAIL}, {"name": "day", "email": EMAIL})] == [
        "webhook",
        "email",
        "day",
    ]


@pytest.mark.parametrize(
    "url",
    ["alerts.example.org", "https://", "ftp://example.org/x", "https://exa mple.org", "https://[::1", "https://a:b/c"],
)
def test_an_invalid_url_is_refused(url):
    with pytest.raises(ConfigError, match="is not a valid HTTP"):
        read({"webhook": WEBHOOK | {"url": url}})


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({}, "needs exactly one of webhook and email"),
        ({"webhook": WEBHOOK, "email": EMAIL}, "needs exactly one of webhook and email"),
        ({"webhook": WEBHOOK | {"url": "http://10.0.0.7/fl"}}, "connects to 10.0.0.7 without TLS"),
        ({"webhook": WEBHOOK | {"url": "https://fl:secret@example.org"}}, "contains a user name or password"),
        ({"webhook": {"url": WEBHOOK["url"]}}, "notify.webhook.secret_file is missing"),
        ({"webhook": WEBHOOK, "about": ["run.end"]}, "'run.end'"),
        ({"email": EMAIL | {"to": []}}, "notify.email.to is empty"),
        ({"email": EMAIL | {"to": ["a@example.org\r\nBcc: b@example.org"]}}, "is not an e-mail address"),
        ({"email": EMAIL | {"sender": "night"}}, "notify.email.sender has 'night'"),
        ({"email": EMAIL | {"server": "smtp.example.org"}}, "must be host:port"),
        ({"email": EMAIL | {"user": "fl"}}, "must be set together"),
        ({"email": EMAIL | {"user": "fl", "password_file": "/p", "encryption": "none"}}, "without encryption"),
        ({"email": EMAIL | {"password": "x"}}, "unknown key notify.email.password"),
    ],
)
def test_an_invalid_table_is_refused_with_the_cause(table, words):
    with pytest.raises(ConfigError) as caught:
        read(table)
    assert words in caught.value.message


def test_two_recipients_of_one_name_are_refused():
    with pytest.raises(ConfigError, match="have the name email"):
        read({"email": EMAIL}, {"email": EMAIL})


@pytest.fixture
def home(tmp_path):
    return members.copy_home(tmp_path / "server", address=("fl.example.org:443",))


def test_an_invalid_table_does_not_replace_the_settings(home, fl, tmp_path):
    before = home.config_file.read_text()
    (tmp_path / "new.toml").write_text('addresses = ["a:1"]\n[[notify]]\nwebhook.url = "https://a.example.org"\n')
    status, _, err = fl("server", "prepare", "--settings", tmp_path / "new.toml", "--home", home.path)
    assert status == 2
    assert "notify.webhook.secret_file is missing" in err
    assert home.config_file.read_text() == before


@pytest.fixture
def fl(capsys):
    def fl(*arguments):
        status = cli.run([str(argument) for argument in arguments])
        printed = capsys.readouterr()
        return status, printed.out, " ".join(printed.err.split())

    return fl


def write(home, *tables):
    text = home.config_file.read_text().partition("[[notify]]")[0]
    home.config_file.write_text(text + "\n".join(f"[[notify]]\n{table}\n" for table in tables))


def test_the_settings_are_written_back_as_they_were_read(home):
    write(home, 'webhook.url = "https://a.example.org"\nwebhook.secret_file = "/s"')
    config = home.config()
    home.write_config(config)
    assert home.config() == config
    assert config.notify


def test_a_test_notification_reaches_each_recipient_and_prints_the_response(home, fl, tmp_path):
    secret = secret_file(tmp_path, SECRET)
    with Webhook() as server, mail_server() as (address, mails):
        write(
            home,
            f'webhook.url = "{server.url}"\nwebhook.secret_file = "{secret}"',
            f'email.to = ["a@example.org"]\nemail.sender = "b@example.org"\nemail.server = "{address}"\n'
            'email.encryption = "none"',
        )
        status, out, _ = fl("server", "notify", "test", "--home", home.path)
        assert (status, len(server.heard), len(mails)) == (0, 1, 1)
        assert "127.0.0.1 answered 204 No Content" in out
        assert "127.0.0.1 accepted the e-mail" in out
        status, out, _ = fl("server", "notify", "list", "--home", home.path, "--json")
        assert [(row["name"], row["to"], row["waiting"]) for row in json.loads(out)] == [
            ("webhook", "127.0.0.1", 0),
            ("email", "a@example.org", 0),
        ]
        assert (status, len(server.heard)) == (0, 1)


def test_a_world_readable_password_file_is_refused_with_a_hint(home, fl, tmp_path):
    open_to_all = secret_file(tmp_path, PASSWORD, mode=0o644)
    write(
        home,
        'email.to = ["a@example.org"]\nemail.sender = "b@example.org"\nemail.server = "127.0.0.1:1"\n'
        f'email.user = "fl"\nemail.password_file = "{open_to_all}"',
    )
    status, out, err = fl("server", "notify", "test", "--home", home.path)
    assert status == 4
    assert f"{open_to_all} can be read by others; chmod 600 {open_to_all}" in out
    assert "could not deliver the test notification to email" in err
    assert PASSWORD not in out + err
    status, _, err = fl("server", "up", "--home", home.path)
    assert status == 2
    assert "can be read by others" in err


def test_the_command_fails_without_recipients(home, fl):
    status, _, err = fl("server", "notify", "list", "--home", home.path)
    assert status == 2
    assert "has no [[notify]] table, so no notifications are sent" in err
