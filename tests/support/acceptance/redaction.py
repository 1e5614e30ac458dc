"""Removes secrets from the report and the progress output: by value where that is known, and otherwise by form."""

import base64
import contextlib
import re
from urllib.parse import unquote

MARK = "[redacted]"
SECRET_NAME = r"(?:password|passwd|passphrase|token|secret|credentials?|api_?key|access_key|key-data)"
TOKENS = (
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)",
    r"\b(?:fl1\.|fl_|flcli_)[\w-]{30,}",  # join and access tokens
    r"\beyJ[\w-]+\.[\w-]+\.[\w-]+",  # a ServiceAccount's token
    r"\bK10[0-9a-f]{64}::\S+",  # K3s' own token
)
LABELLED = (
    r"(://)[^\s/]+(?=@)",
    r"(?i)(authorization\W{1,4}(?:basic|bearer) )\S+",
    rf"""(?i)({SECRET_NAME}["']?(?:=|: ?)["']?)[^\s"']{{8,}}""",
)
"""Group 1 of each pattern is kept."""
BASE64 = re.compile(r"[A-Za-z0-9+/]{60,}=*")


def environment_secrets(environment):
    """Return the values of secret variables, and the logins of proxies and mirrors in each of their encodings."""
    secrets = set()
    for name, value in environment.items():
        if re.search(f"(?i){SECRET_NAME}$", name) and len(value) >= 8:
            secrets.add(value)
        if "://" not in value and not name.lower().endswith("_proxy"):
            continue
        for user, password in re.findall(r"([^\s/:]+):(?!//)(\S+)@", value):
            login = unquote(f"{user}:{password}")
            secrets |= {password, unquote(password), base64.b64encode(login.encode()).decode()}
    return secrets


def file_secrets(directory):
    """Return the lines of the keys and tokens that the run has created."""
    secrets = set()
    for pattern in ("keys/bundle", ".fedfleet/server/**/*.key", ".fedfleet/server/**/*token"):
        for path in directory.glob(pattern):
            with contextlib.suppress(OSError, UnicodeDecodeError):
                secrets |= {word for word in path.read_text().split() if len(word) >= 16}
    return secrets


def redact(text, secrets):
    """Return the text without these secrets, and without anything else that looks like one."""
    for form in TOKENS:  # first, because a short password could break up a token that happens to contain it
        text = re.sub(form, MARK, text)
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, MARK)
    for form in LABELLED:
        text = re.sub(form, rf"\1{MARK}", text)
    # Digests and paths, which a bug report needs, have no capital letters.
    return BASE64.sub(lambda match: MARK if re.search("[A-Z]", match[0]) else match[0], text)
