import datetime
import threading

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge.home import Home
from edge.request import SiteRequest
from edge.status.usage import Usage
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.policy import loader, reloading, site_checks, templates
from fl.policy.loader import UNUSABLE, Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.signatures import PINNED
from fl.policy.site_checks import app_gap
from fl.policy.upgrade import _FIRST_POLICY as FIRST_POLICY
from fl.protocol.study import Study
from tests.support.errors import raises_error
from tests.support.policies import OPEN, STRICT

pytestmark = pytest.mark.guarantee

DIGEST = "ab" * 32
NIGHT = datetime.datetime(2026, 1, 5, 3, 0, tzinfo=datetime.UTC)
NOON = datetime.datetime(2026, 1, 5, 12, 0, tzinfo=datetime.UTC)


def policy(tmp_path, text):
    path = tmp_path / "policy.toml"
    path.write_text(text)
    return Policy.from_file(path)


def test_without_a_file_custom_code_is_refused_and_hours_and_traffic_have_no_limit(tmp_path):
    found = Policy.from_file(tmp_path / "policy.toml")
    with pytest.raises(RefusedError, match=r"not in apps\.allow"):
        site_checks.check_app(found, DIGEST)
    site_checks.check_work_hours(found, NIGHT)
    site_checks.check_transfer_hours(found, NIGHT)
    Usage(tmp_path / "usage.json", found).check()


def test_only_named_apps_may_run(tmp_path):
    found = policy(tmp_path, f'[apps]\nallow = ["{DIGEST}"]')
    site_checks.check_app(found, DIGEST)
    with pytest.raises(RefusedError, match=f"the app {'cd' * 32} is not in apps.allow of this site's policy"):
        site_checks.check_app(found, "cd" * 32)
    with pytest.raises(RefusedError, match="the app without a digest"):
        site_checks.check_app(found, "")
    with pytest.raises(RefusedError):
        site_checks.check_app(policy(tmp_path, "[apps]\nallow = []"), DIGEST)


def test_a_refusal_outside_the_window_names_the_next_window(tmp_path):
    found = policy(tmp_path, '[hours]\ntime_zone = "Europe/Berlin"\nwork = ["daily 22:00-06:00"]\ntransfer = []')
    site_checks.check_work_hours(found, NIGHT)
    site_checks.check_transfer_hours(found, NOON)
    with pytest.raises(RefusedError) as caught:
        site_checks.check_work_hours(found, NOON)
    assert caught.value.message == (
        "outside hours.work of this site's policy; the next starts Mon 2026-01-05 22:00 Europe/Berlin"
    )
    assert caught.value.until_s == datetime.datetime(2026, 1, 5, 21, tzinfo=datetime.UTC).timestamp()


def test_a_spent_budget_holds_until_the_first_hours_of_the_next_day(tmp_path):
    text = '[hours]\nwork = ["daily 06:00-20:00"]\n[limits]\nmib_per_day = 1'
    usage = Usage(tmp_path / "usage.json", policy(tmp_path, text))
    usage.add(up_bytes=1 << 20, now=NOON)
    with pytest.raises(NotNowError) as caught:
        usage.check(NOON)
    assert caught.value.until_s == datetime.datetime(2026, 1, 6, 6, tzinfo=datetime.UTC).timestamp()
    with pytest.raises(NotNowError) as caught:
        Usage(tmp_path / "usage.json", policy(tmp_path, "[limits]\nmib_per_day = 0")).check(NOON)
    assert caught.value.until_s is None, "no day has a budget"


@pytest.mark.parametrize(
    ("text", "code", "key", "values"),
    [
        ("[apps]\nalow = []", "unknown_key", "apps.alow", []),
        ('[apps]\nallow = ["abc"]', "invalid_value", "apps.allow[0]", ["abc"]),
        (f'[apps]\nallow = ["{DIGEST.upper()}"]', "invalid_value", "apps.allow[0]", []),
        ('[hours]\nwork = ["weekends"]', "invalid_value", "hours.work", ["weekends"]),
        ('[hours]\ntime_zone = "Mars"', "unknown_name", None, ["Mars"]),
        ("[limits]\nupload_mbit_per_s = 0", "out_of_range", "limits.upload_mbit_per_s", [0.0, 0.01]),
        ("[limits]\nmib_per_day = -1", "out_of_range", "limits.mib_per_day", [-1.0]),
        ("[secagg]\nmin_sites = 1", "out_of_range", "min_sites", [1]),
        ("[budget]\n", "unknown_key", "budget", []),
        ("apps = 3", "wrong_type", "apps", [3]),
    ],
)
def test_a_wrong_key_is_named(tmp_path, text, code, key, values):
    with raises_error(ConfigError, code, key=key, values=values):
        policy(tmp_path, text)


def test_budgets_count_down_and_reset_at_midnight_in_the_owners_time_zone(tmp_path):
    text = '[hours]\ntime_zone = "Asia/Tokyo"\n[limits]\nmib_per_day = 10\ngpu_minutes_per_day = 2'
    usage = Usage(tmp_path / "usage.json", policy(tmp_path, text))
    before = datetime.datetime(2026, 1, 5, 14, 59, tzinfo=datetime.UTC)  # 23:59 in Tokyo
    after = before + datetime.timedelta(minutes=2)
    usage.add(up_bytes=4 << 20, down_bytes=5 << 20, gpu_s=30, now=before)
    assert usage.bytes_left(before) == 1 << 20
    assert usage.gpu_left_s(now=before) == 90
    usage.check(before)
    usage.add(down_bytes=2 << 20, now=before)
    with pytest.raises(RefusedError, match=r"the 10 MiB of limits.mib_per_day are spent; .* midnight, Asia/Tokyo"):
        usage.check(before)
    assert usage.bytes_left(after) == 10 << 20
    usage.check(after)
    usage.add(gpu_s=120, now=after)
    with pytest.raises(RefusedError, match=r"the 2 minutes of limits.gpu_minutes_per_day are spent"):
        usage.check(after)


def test_a_damaged_usage_file_is_reset_instead_of_stopping_the_site(tmp_path):
    usage = Usage(tmp_path / "usage.json", Policy())
    (tmp_path / "usage.json").write_text('{"day": 1')
    assert usage.today().up_bytes == 0
    usage.add(up_bytes=3)
    assert usage.today().up_bytes == 3


def test_two_writers_lose_no_count(tmp_path):
    def count():
        usage = Usage(tmp_path / "usage.json", Policy())
        for _ in range(25):
            usage.add(up_bytes=1, now=NOON)

    writers = [threading.Thread(target=count) for _ in range(4)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert Usage(tmp_path / "usage.json", Policy()).today(NOON).up_bytes == 100


@pytest.fixture
def owner(tmp_path):
    """A state directory that requires a signed policy, and the owner's key."""
    key = Ed25519PrivateKey.generate()
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys" / "policy.pub").write_text(key.public_key().public_bytes_raw().hex())
    return Home(tmp_path), key


def test_only_a_correctly_signed_policy_is_accepted(owner):
    home, key = owner
    home.policy.write_text("[limits]\nmib_per_day = 5\n")
    with raises_error(RefusedError, "signed_policy_missing") as caught:
        Policy.from_file(home.policy)
    assert "fl site policy sign" in caught.value.hint
    loader.sign(home.policy, key)
    assert Policy.from_file(home.policy).limits.mib_per_day == 5
    home.policy.write_text("[limits]\nmib_per_day = 5000\n")
    with raises_error(RefusedError, "policy_signature", values=["policy.toml"]):
        Policy.from_file(home.policy)
    loader.sign(home.policy, Ed25519PrivateKey.generate())
    with raises_error(RefusedError, "policy_signature"):
        Policy.from_file(home.policy)


def test_a_policy_that_was_removed_does_not_open_the_site(owner):
    home, key = owner
    home.policy.write_text(STRICT)
    loader.sign(home.policy, key)
    home.policy.unlink()
    with raises_error(RefusedError, "signed_policy_missing", values=["policy.toml"]):
        Policy.from_file(home.policy)


def test_a_policy_that_cannot_be_used_is_not_signed(tmp_path):
    (tmp_path / "policy.toml").write_text("[limit]")
    with raises_error(ConfigError, "unknown_key", key="limit"):
        loader.sign(tmp_path / "policy.toml", Ed25519PrivateKey.generate())
    assert not (tmp_path / "policy.toml.sig").exists()


def test_an_empty_or_truncated_policy_forbids_work_and_one_with_only_comments_has_the_defaults(tmp_path):
    for whole in (FIRST_POLICY, FIRST_POLICY.strip(), FIRST_POLICY.replace("\n", "\r\n"), "# all of ours may run here"):
        assert policy(tmp_path, whole) == Policy.from_tables({})
    half = len(FIRST_POLICY) // 2
    for damaged in (
        "",
        "\n \n",
        "[apps]\n[hours]\n[limits]",
        FIRST_POLICY[:half],
        FIRST_POLICY[:20],
        '[apps]\nallow = ["ab',
    ):
        with pytest.raises(ConfigError) as caught:
            policy(tmp_path, damaged)
        assert caught.value.public == UNUSABLE
    (tmp_path / "policy.toml").write_bytes(bytes(400))  # what some file systems leave after a power cut
    with raises_error(ConfigError, "zero_bytes"):
        Policy.from_file(tmp_path / "policy.toml")
    (tmp_path / "policy.toml").write_text("")
    with raises_error(ConfigError, "policy_empty"):
        OwnerPolicy.read(tmp_path)


# ---- code ----


def request(digest="cd" * 32, **facts):
    return SiteRequest(study=Study(), run_id=1, message_type="train", app_digest=digest, **facts)


LISTED = f'[apps]\nallow = ["{DIGEST}"]\n'


def code_gap(found, asked, is_signed=False):
    return app_gap(found, asked.app_digest, is_builtin=asked.is_builtin, is_signed=is_signed)


@pytest.mark.parametrize("version", [1, 2, 3])
@pytest.mark.parametrize("table", ["", "[privacy]\nrequired = true\n", "[data]\nmin_rows = 50\n"])
def test_a_policy_without_a_list_allows_only_built_in_and_signed_code(tmp_path, version, table):
    found = policy(tmp_path, f"version = {version}\n{table}")
    assert f"the app {'cd' * 32} is not in apps.allow" in code_gap(found, request(is_run_file=True))
    assert code_gap(found, request(is_builtin=True)) == ""
    assert code_gap(found, request(), is_signed=True) == ""
    assert code_gap(policy(tmp_path, f"version = {version}\n{LISTED}{table}"), request(DIGEST)) == ""


@pytest.mark.parametrize(
    ("text", "builtin", "custom"),
    [
        ("# none", True, False),
        (LISTED, False, False),
        ("version = 2", True, False),
        (f"version = 2\n{LISTED}", True, False),
        (f"version = 2\n{LISTED}builtin = false", False, False),
        ('version = 3\n[apps]\nbuiltin = false\nallow = "any"', False, True),
        (OPEN, True, True),
        (STRICT, True, False),
    ],
)
def test_built_in_tasks_and_custom_code_are_allowed_separately(tmp_path, text, builtin, custom):
    found = policy(tmp_path, text)
    assert (code_gap(found, request(is_builtin=True)) == "") == builtin
    assert (code_gap(found, request()) == "") == custom == found.apps.allows_any_code


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[apps]\nbuiltin = true", "apps.builtin needs version = 3"),
        ("[approvals]\nenabled = true", "approvals.enabled needs version = 3"),
        ("version = 1\n[data]\nmin_cell = 5", "data.min_cell needs version = 3"),
        ("[privacy]\nallow_unprotected = false", "privacy.allow_unprotected needs version = 3"),
        ("[apps]\nversion = 2", "unknown key apps.version"),
        ("version = 4", "version is 4"),
        ('version = "2"', "version is '2'"),
        ('version = 2\n[apps]\ntrusted_keys = ["owner.pub"]', r"apps.trusted_keys\[0\] is not a public key"),
        ("version = 2\n[approvals]\nenabled = false\nevery_study = true", "approvals.enabled is not"),
    ],
)
def test_a_setting_that_would_have_no_effect_is_refused(tmp_path, text, message):
    with pytest.raises(ConfigError, match=message):
        policy(tmp_path, text)


def test_no_truncation_of_the_strict_policy_is_accepted_even_after_an_edit(tmp_path):
    edited = STRICT.replace("min_rows = 10", "min_rows = 50").replace("# required = true", "required = true")
    assert policy(tmp_path, "\ufeff" + edited.replace("\n", "\r\n")).data.min_rows == 50
    for whole in (STRICT, edited):
        for length in range(len(whole.rstrip())):
            with pytest.raises(ConfigError, match=r"truncated|empty"):
                templates.check_complete(whole[:length], tmp_path)
    with pytest.raises(ConfigError, match="is truncated"):
        policy(tmp_path, edited.partition("[data]")[0])
    with pytest.raises(ConfigError, match="is truncated"):
        loader.sign(tmp_path / "policy.toml", Ed25519PrivateKey.generate())


def test_the_cached_policy_follows_every_edit_and_the_pinned_key(tmp_path):
    path = tmp_path / "policy.toml"
    assert reloading.current(path) == Policy()
    for rows in (11, 12):  # the same size, and perhaps the same timestamp
        path.write_text(f"[data]\nmin_rows = {rows}")
        assert reloading.current(path).data.min_rows == rows
    assert reloading.current(path) is reloading.current(path)
    (tmp_path / "keys").mkdir()
    (tmp_path / PINNED).write_text(Ed25519PrivateKey.generate().public_key().public_bytes_raw().hex())
    with raises_error(RefusedError, "signed_policy_missing"):
        reloading.current(path)
