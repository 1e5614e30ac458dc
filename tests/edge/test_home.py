import pytest

from edge.home import Home
from edge.site_file import split_address
from fl.errors import ConfigError
from tests.support.errors import raises_error


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("gateway.example.org:8443", ("gateway.example.org", 8443)),
        ("gateway.example.org", ("gateway.example.org", 443)),
        ("192.0.2.1:1", ("192.0.2.1", 1)),
        ("[2001:db8::1]:443", ("2001:db8::1", 443)),
        ("[::1]", ("::1", 443)),
    ],
)
def test_addresses_of_both_kinds_are_read(text, address):
    assert split_address(text) == address


@pytest.mark.parametrize("text", ["", ":443", "host:0", "host:65536", "host:http", "2001:db8::1", "[host]:1", "a/b:1"])
def test_an_invalid_address_is_refused(text):
    with raises_error(ConfigError, "invalid_address"):
        split_address(text)


def test_an_ipv6_address_without_brackets_gets_a_hint():
    with pytest.raises(ConfigError) as caught:
        split_address("2001:db8::1")
    assert caught.value.hint == "[2001:db8::1]:443"


@pytest.mark.parametrize(
    ("text", "code", "key", "values"),
    [
        ('id = "site-1"', "missing_key", "gateways", []),
        ('id = "../etc"\ngateways = ["a:1"]', "invalid_name", None, ["../etc"]),
        ('id = "site-1"\ngateways = []', "empty", "gateways", []),
        ('id = "site-1"\ngateways = ["a:1"]\nproxy = "socks5://p:1"', "invalid_value", "proxy", []),
        ('id = "site-1"\ngateways = ["a:1"]\nproxy = "http://me:pw@p:1"', "invalid_value", "proxy", ["'p:1'"]),
        ('id = "site-1"\ngateways = ["a:1"]\nhealth = "8080"', "invalid_address", None, [8080]),
        ('id = "site-1"\ngateways = ["a:1"]\ngateway = "b"', "unknown_key", "gateway", []),
        (
            'id = "site-1"\ngateways = ["a:1"]\npartition_id = 2\nnum_partitions = 2',
            "out_of_range",
            "partition_id",
            [2],
        ),
    ],
)
def test_a_wrong_key_of_site_toml_is_named(tmp_path, text, code, key, values):
    (tmp_path / "site.toml").write_text(text)
    with raises_error(ConfigError, code, key=key, values=values):
        Home(tmp_path).site()


def test_a_password_of_the_proxy_is_not_printed(tmp_path):
    (tmp_path / "site.toml").write_text('id = "a"\ngateways = ["a:1"]\nproxy = "http://me:secret@p:1"')
    with pytest.raises(ConfigError) as caught:
        Home(tmp_path).site()
    assert "secret" not in caught.value.message


def test_a_site_that_has_not_joined_gets_a_hint(tmp_path):
    with raises_error(ConfigError, "no_state_directory", values=["site.toml"]) as caught:
        Home(tmp_path).site()
    assert caught.value.hint == "fl site join TOKEN"
