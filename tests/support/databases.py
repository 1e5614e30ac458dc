"""Runs a directory's tests on SQLite and on PostgreSQL: its ``conftest.py`` imports ``store_backend``.

Every centre from ``members.make_centre`` then gets its own database on the current backend. A module-scoped fixture
that creates a centre must request ``store_backend``, so that it is created again for the other backend.
"""

import contextlib
import functools
import tomllib
import uuid

import pytest
import sqlalchemy as sa
import tomli_w

from server.store import Store, copying
from server.store.backends import from_url
from tests.support import members
from tests.support.schemas import contents

ENGLISH_COLLATION = "LOCALE_PROVIDER icu ICU_LOCALE 'en-US-u-ka-shifted' LC_CTYPE 'C.UTF-8'"
"""Sorts without regard to case and punctuation, as many installations do and SQLite does not. Needs PostgreSQL 15."""


@pytest.fixture(scope="module", autouse=True, params=["sqlite", pytest.param("postgresql", marks=pytest.mark.extended)])
def store_backend(request):
    """The name of the backend of all new centres."""
    stores = []
    registrar = members.Registrar

    def open_centre(*arguments, **options):
        centre = registrar(*arguments, **options)
        stores.append(centre.registry.store)
        assert centre.registry.store.engine.dialect.name == request.param
        return centre

    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(members, "Registrar", open_centre)
        if request.param == "postgresql":
            stack.enter_context(centres_on(request.getfixturevalue("postgres")))
        yield request.param
    for store in stores:
        store.close()
        sa.event.listen(store.engine, "connect", _refuse_reuse)


def _refuse_reuse(*_):
    raise AssertionError("this centre belongs to the previous backend; its fixture must request store_backend")


@contextlib.contextmanager
def centres_on(server):
    """Move the store of each state directory that the block creates to a new database on a PostgreSQL server."""
    copy_home = members.copy_home

    def copy_and_move(path, **options):
        home = copy_home(path, **options)
        _move_store(home, server)
        return home

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(members, "copy_home", copy_and_move)
        yield


@functools.cache
def _template(server):
    """Create a database to copy from, because running all migrations takes longer than most tests."""
    server.query("ALTER SYSTEM SET fsync = off")
    server.query("SELECT pg_reload_conf()")
    server.query(f"CREATE DATABASE migrated TEMPLATE template0 {ENGLISH_COLLATION}")
    Store(from_url(f"{server.address}/migrated", "the test")).close()
    return "migrated"


def new_database(server, *, template=None):
    """Return the URL of a copy of a database; by default of one with empty tables."""
    name = f"centre_{uuid.uuid4().hex}"
    server.query(f"CREATE DATABASE {name} TEMPLATE {template or _template(server)}")
    return f"{server.address}/{name}"


def _move_store(home, server):
    url_file = home.path / "store-url"
    url_file.touch(0o600)
    url_file.write_text(new_database(server))
    config = tomllib.loads(home.config_file.read_text())
    config["store"] = {"url_file": str(url_file)}
    home.config_file.write_text(tomli_w.dumps(config))
    with contextlib.closing(Store(home.store)) as source, contextlib.closing(home.open_store()) as target:
        copying.copy(source, target)
    home.store.unlink()


def stored_bytes(control_plane):
    """Return all rows of a store, and on SQLite also its files, for a search for secrets."""
    rows = repr(contents(control_plane.store.engine)).encode()
    return rows + b"".join(path.read_bytes() for path in control_plane.folder.glob("home/store.db*"))
