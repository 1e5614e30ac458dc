"""A typed client for the control plane's API, used by ``fl run``, ``fl model``, ``fl user`` and ``fl audit``.

Responses are parsed into the dataclasses of ``server.views``. Error responses are raised as the exception that the
server raised, so that a command prints the same error locally and remotely.

Example::

    with Client.of_home(Path(".fedfleet/server")) as client:
        for run in client.runs(state="active"):
            print(run.name, run.words)
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import functools
import json
import os
import ssl
import time
from collections.abc import Callable, Generator, Hashable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, cast
from urllib.parse import urlsplit

import httpx
from pydantic import TypeAdapter

from fl.errors import AliasMovedError, ConfigError, FLError, InputError, RefusedError, StorageError, UnreachableError
from fl.system.files import read_secret
from server import views
from server.client.errors import CentreTooOldError, error_from_response, translated_errors
from server.client.events import Event, parse_events
from server.client.forecasts import ForecastMethods
from server.client.pipelines import PipelineMethods

if TYPE_CHECKING:
    from fl.report.analysis import AnalysisResult
    from fl.serving.release import SignedRelease

T = TypeVar("T")

CONTROL = "control.json"
"""Written (0600) to the state directory while the control plane runs: ``url``, ``ca`` and the local ``token``."""

TIMEOUT_S = 30.0
STREAM_TIMEOUT_S = 40.0
"""Read timeout of an event stream; the server sends a keep-alive every 15 s."""
UPLOAD_TIMEOUT_S = 300.0
"""The centre syncs an artifact of up to 2 GiB to disk before it responds."""
RECONNECT_DELAY_S = 1.0
RECONNECT_TIMEOUT_S = 600.0
"""How long to wait for a restarting control plane; an upgrade on a busy node takes minutes."""


@dataclasses.dataclass(frozen=True, slots=True)
class Verified:
    """The result of verifying the audit log."""

    holds: bool
    rows: int
    chain: str
    problem: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Log:
    """Log output of a run's ServerApp."""

    text: str
    after: float
    is_finished: bool


@dataclasses.dataclass(frozen=True, slots=True)
class RunState:
    """A run's state and its status text."""

    state: str
    words: str
    condition: str = ""
    """Empty if the centre is of an earlier release."""


@dataclasses.dataclass(frozen=True, slots=True)
class Me:
    """The authenticated user."""

    name: str
    role: str
    projects: list[str]
    csrf: str


class Client(ForecastMethods, PipelineMethods):
    """A connection to the control plane.

    Args:
        url: The control plane's URL, e.g. ``https://fl.example.org:8444``.
        token: An access token.
        ca: PEM file of trusted CA certificates; defaults to the system's trust store.
        name: The host name in the server certificate, if it differs from the URL's.
    """

    def __init__(
        self,
        url: str,
        token: str,
        *,
        ca: Path | None = None,
        name: str | None = None,
        transport: httpx.BaseTransport | None = None,
    ):
        self.url = url.rstrip("/")
        verify: ssl.SSLContext | bool = True
        if ca is not None:
            try:
                verify = ssl.create_default_context(cafile=str(ca))
            except (OSError, ssl.SSLError) as err:
                raise ConfigError(f"cannot load the CA certificates in {ca}: {err}") from err
        self._http = httpx.Client(
            base_url=f"{self.url}/api/v1",
            verify=verify,
            timeout=TIMEOUT_S,
            transport=transport,
            headers={"Authorization": f"Bearer {token}"},
            event_hooks={"request": [lambda request: request.extensions.update(sni_hostname=name)] if name else []},
            trust_env=False,
        )
        self._rediscover: Callable[[], Client] | None = None

    @classmethod
    def of_home(cls, home: Path, *, at: str | None = None) -> Client:
        """Connect as the local operator to the control plane that runs from a state directory.

        A restart of the centre changes the token and possibly the port. One call then fails with ``UnreachableError``,
        and later calls use the new values.

        Args:
            home: The centre's state directory.
            at: The URL to use instead of the recorded one, if the control plane runs on another host.

        Raises:
            UnreachableError: If the control plane is not running.
        """
        try:
            facts = json.loads((home / CONTROL).read_text(encoding="utf-8"))
            ca = home / facts["ca"] if facts.get("ca") else None
            name = urlsplit(facts["url"]).hostname if at else None
            client = cls(at or facts["url"], facts["token"], ca=ca, name=name)
        except FileNotFoundError as err:
            raise UnreachableError(
                f"no control plane is running in {home}", hint=f"fl server up --home {home}"
            ) from err
        except (OSError, ValueError, KeyError) as err:
            raise UnreachableError(f"cannot read {home / CONTROL}: {err}") from err
        client._rediscover = functools.partial(cls.of_home, home, at=at)
        return client

    @classmethod
    def at(cls, url: str, token_file: Path, *, ca: Path | None = None, name: str | None = None) -> Client:
        """Connect to a control plane by URL, with an access token from a file that only its owner can read.

        Raises:
            ConfigError: If the file cannot be used.
        """
        if not url.startswith(("https://", "http://")):
            raise ConfigError(f"{url[:100]!r} is not a valid control plane URL", hint="https://HOST:8444")
        return cls(url, read_secret(token_file), ca=ca, name=name)

    def close(self) -> None:
        """Close the connection."""
        self._http.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # ---- queries ----

    def me(self) -> Me:
        """Return the authenticated user."""
        return self._get(Me, "/me")

    def status(self) -> views.health.Status:
        """Return the health summary and the problems in order of severity."""
        return self._get(views.health.Status, "/status")

    def fleet(self, **wanted: Any) -> views.fleet.Fleet:
        """Return one page of sites; keyword arguments are the query parameters of ``/sites``."""
        return self._get(views.fleet.Fleet, "/sites", **wanted)

    def site(self, site: str) -> views.fleet.SiteDetail:
        """Return the details of a site."""
        return self._get(views.fleet.SiteDetail, f"/sites/{_segment(site)}")

    def history(
        self, last: str = "", *, from_s: float | None = None, to_s: float | None = None
    ) -> views.history.History:
        """Return the fleet's availability, round duration and GPU use.

        Args:
            last: The length of the range: ``1h``, ``6h``, ``24h`` (the default), ``7d``, ``30d``, ``90d`` or ``1y``.
            from_s: Instead of ``last``, the start as a Unix time.
            to_s: The end; by default the current time.
        """
        return self._get(views.history.History, "/history", **_time_range(last, from_s, to_s))

    def site_history(
        self, site: str, last: str = "", *, from_s: float | None = None, to_s: float | None = None
    ) -> views.history.SiteHistory:
        """Return a site's availability; the range is given as for ``history``."""
        path = f"/sites/{_segment(site)}/history"
        return self._get(views.history.SiteHistory, path, **_time_range(last, from_s, to_s))

    def runs(self, *, limit: int | None = None, **wanted: Any) -> list[views.runs.RunRow]:
        """Return the runs of all pages, by default newest first.

        Keyword arguments are the query parameters of ``/runs``, such as ``tag="baseline"`` and ``sort="accuracy"``.
        """
        found = self._pages(views.runs.RunRow, "/runs", limit, **wanted)
        # An earlier release ignores the parameters that it does not know.
        if found and not found[0].category and any(wanted.get(key) for key in ("category", "tag", "sort", "order")):
            raise CentreTooOldError(
                f"the centre at {self.url} is too old to sort runs, or to filter them by tag or category",
                hint="upgrade it",
            )
        return found

    def run_facets(self, **wanted: Any) -> views.run_list.Facets:
        """Count runs by category and tag, and list their metrics; keyword arguments are the filters of ``/runs``."""
        return self._get(views.run_list.Facets, "/run-facets", **wanted)

    def run(self, name: str) -> views.runs.RunDetail:
        """Return the details of a run."""
        return self._get(views.runs.RunDetail, f"/runs/{_segment(name)}")

    def run_state(self, name: str) -> RunState:
        """Return a run's state, without the half second that ``run`` needs to import its result types."""
        row = self._get(dict[str, Any], f"/runs/{_segment(name)}")["row"]
        return RunState(row["state"], row["words"], row.get("condition", ""))

    def rounds(self, name: str, *, limit: int | None = None) -> list[views.rounds.RoundRow]:
        """Return the rounds of a run, newest first."""
        return self._pages(views.rounds.RoundRow, f"/runs/{_segment(name)}/rounds", limit)

    def timeline(self, name: str, **wanted: Any) -> views.rounds.Timeline:
        """Return each site's activity in a range of rounds."""
        return self._get(views.rounds.Timeline, f"/runs/{_segment(name)}/timeline", **wanted)

    def curves(self, name: str) -> dict[str, list[tuple[int, float | None]]]:
        """Return metrics per round, keyed by ``place/metric``."""
        return self._get(dict[str, list[tuple[int, float | None]]], f"/runs/{_segment(name)}/curves")

    def measured(self, name: str) -> dict[str, Any]:
        """Return the result of a federated analytics or evaluation run."""
        return self._get(dict[str, Any], f"/runs/{_segment(name)}/measured")

    def query_result(self, name: str) -> views.run_results.QueryResult:
        """Return the result of a query, with the models that it was about."""
        return self._get(views.run_results.QueryResult, f"/runs/{_segment(name)}/result")

    def analysis_result(self, name: str) -> AnalysisResult:
        """Return the result of a completed analysis, such as a regression.

        Raises:
            ConfigError: If the run is not an analysis, or has no result yet.
        """
        from fl.report.analysis import AnalysisResult

        return AnalysisResult.from_dict(self._get(dict[str, Any], f"/runs/{_segment(name)}/result"))

    def breakdown(self, name: str) -> views.run_results.Breakdown:
        """Return each site's outcome in each round, and the range of each metric over the sites."""
        return self._get(views.run_results.Breakdown, f"/runs/{_segment(name)}/breakdown")

    def queue(self) -> tuple[views.queue.Queued, ...]:
        """Return the queued runs in start order."""
        return self._get(tuple[views.queue.Queued, ...], "/queue")

    def compare(self, names: Sequence[str]) -> views.run_comparison.Compared:
        """Compare the settings, curves and resource usage of runs."""
        return self._get(views.run_comparison.Compared, "/compare", run=list(names))

    def usage(self, **wanted: Any) -> tuple[views.usage.UsageRow, ...]:
        """Return resource usage; keyword arguments are the query parameters of ``/usage``."""
        return self._get(tuple[views.usage.UsageRow, ...], "/usage", **wanted)

    def log(self, name: str, *, after: float = 0.0, timestamps: bool = False) -> Log:
        """Return the log of a run's ServerApp since the Unix time ``after``, optionally with each line's time."""
        return self._get(Log, f"/runs/{_segment(name)}/log", after=after, timestamps=timestamps)

    def models(self, *, limit: int | None = None, **wanted: Any) -> list[views.models.ModelRow]:
        """Return the models in the registry."""
        return self._pages(views.models.ModelRow, "/models", limit, **wanted)

    def model(self, reference: str, *, project: str | None = None) -> views.models.ModelRow:
        """Return a model by number or alias. ``project`` is needed if several of the user's projects have the alias."""
        return self._get(views.models.ModelRow, f"/models/{_segment(reference)}", **_scope(project))

    def model_card(self, reference: str, *, project: str | None = None) -> views.model_card.ModelCard:
        """Return a model's card: its data, metrics, privacy, evaluations, votes, lineage, aliases and deployments."""
        return self._get(views.model_card.ModelCard, f"/models/{_segment(reference)}/card", **_scope(project))

    def download(self, reference: str, *, project: str | None = None) -> Iterator[bytes]:
        """Yield a model's safetensors file in chunks. The centre audits the download."""
        path = f"/models/{_segment(reference)}/file"
        with self._errors(), self._http.stream("GET", path, params=_scope(project)) as response:
            self._check(response)
            yield from response.iter_bytes(1 << 20)

    def aliases(self) -> tuple[views.models.AliasRow, ...]:
        """Return the model aliases."""
        return self._get(tuple[views.models.AliasRow, ...], "/aliases")

    def releases(self, alias: str = "", *, project: str | None = None) -> tuple[views.releases.Serving, ...]:
        """Return the released aliases, with their rollouts and the version at each site."""
        with self._needs_route():
            return self._get(tuple[views.releases.Serving, ...], "/releases", alias=alias, **_scope(project))

    def serving(self, alias: str, *, project: str | None = None) -> views.releases.Serving:
        """Return one alias's releases and the version at each site, even if it has no release yet."""
        with self._needs_route():
            return self._get(views.releases.Serving, f"/releases/{_segment(alias)}", **_scope(project))

    def has_artifact(self, alias: str, digest: str, *, project: str | None = None) -> bool:
        """Return whether the centre has the ONNX file with this SHA-256 for the alias's project."""
        try:
            self._get(dict[str, Any], _artifact_path(alias, digest), **_scope(project))
        except ConfigError as err:
            if not err.message.startswith("no artifact "):
                raise
            return False
        return True

    def datasets(self) -> list[views.datasets.Offer]:
        """Return the named datasets that sites offer to the user's projects."""
        return self._get(list[views.datasets.Offer], "/datasets")

    def users(self) -> tuple[views.models.UserRow, ...]:
        """Return all users."""
        return self._get(tuple[views.models.UserRow, ...], "/users")

    def audit(self, *, limit: int | None = None, **wanted: Any) -> list[views.models.AuditRow]:
        """Return audit log entries, newest first."""
        return self._pages(views.models.AuditRow, "/audit", limit, **wanted)

    def verify_audit(self, expect: str | None = None) -> Verified:
        """Verify the audit log's hash chain."""
        return self._get(Verified, "/audit/verify", **({"expect": expect} if expect else {}))

    def export_audit(self, after: int = 0) -> Iterator[str]:
        """Yield the audit log rows numbered above ``after`` as JSON, in order."""
        with self._errors(), self._http.stream("GET", "/audit/export", params={"after": after}) as response:
            self._check(response)
            yield from response.iter_lines()

    def events(self, **wanted: Any) -> Generator[Event, None, None]:
        """Yield live events indefinitely. During an outage, yield ``away`` once and reconnect.

        Raises:
            UnreachableError: If the control plane stays unreachable for ten minutes.
            StorageError: If its store stays unavailable for ten minutes.
        """
        last_id, last_event_at, is_unreachable = "", time.monotonic(), False
        while True:
            headers = {"Last-Event-ID": last_id} if last_id else {}
            timeout = httpx.Timeout(TIMEOUT_S, read=STREAM_TIMEOUT_S)
            try:
                with (
                    self._errors(),
                    self._http.stream("GET", "/events", params=wanted, headers=headers, timeout=timeout) as response,
                ):
                    self._check(response)
                    for number, event in parse_events(response.iter_lines()):
                        last_id, is_unreachable = number or last_id, False
                        yield event
                        last_event_at = time.monotonic()  # after the yield, so that the caller's time is not counted
            except (UnreachableError, StorageError):
                if time.monotonic() - last_event_at > RECONNECT_TIMEOUT_S:
                    raise
                if not is_unreachable:
                    is_unreachable = True
                    yield Event("away", {})
            time.sleep(RECONNECT_DELAY_S)

    # ---- changes ----

    def start_run(self, **wanted: Any) -> str:
        """Start a run and return its name; keyword arguments are the body of ``POST /runs``.

        With ``idempotency_key``, repeating the call returns the same run.
        """
        return str(self._change("POST", "/runs", wanted)["name"])

    def start_app(
        self, directory: Path, run_config: Mapping[str, bool | int | float | str] | None = None, **wanted: Any
    ) -> str:
        """Start a Flower app and return the run's name.

        The local operator's app is read from its directory. Any other user's is uploaded, which needs the permission
        ``submit-code``, and its ServerApp runs confined.

        Args:
            directory: The app, with its ``pyproject.toml``.
            run_config: Overrides of the app's run config.
            wanted: Further fields of ``POST /apps``, such as ``project``, ``sites``, ``dataset`` and ``purpose``.

        Raises:
            ConfigError: If the directory is not a Flower app, or exceeds the limits of an upload.
            RefusedError: If the user may not submit code.
        """
        body = {"app_config": dict(run_config or {}), **wanted}
        if self.me().name == "local":
            return self.start_run(app=str(directory.resolve()), **body)
        from server.flower import fab

        bundle, _, _ = fab.uploaded(fab.from_directory(directory), body["app_config"])
        try:
            return str(self._change("POST", "/apps", {"bundle": base64.b64encode(bundle).decode(), **body})["name"])
        except InputError as err:
            if err.message != "not found":
                raise
            hint = "upgrade it, or start the app on its host"
            raise ConfigError(f"the centre at {self.url} is too old to accept an uploaded app", hint=hint) from err

    def change_run(self, name: str, what: str) -> str:
        """``pause``, ``stop`` or ``resume`` a run. Returns its name."""
        return str(self._change("POST", f"/runs/{_segment(name)}/{what}")["name"])

    def tag_run(self, name: str, add: Sequence[str] = (), *, remove: Sequence[str] = ()) -> views.run_tags.TagsAndNote:
        """Add and remove tags of a run. The tag ``keep`` protects it from the retention policy."""
        body = {"add_tags": views.run_tags.normalise_tags(add), "remove_tags": views.run_tags.normalise_tags(remove)}
        return self._edit_run(name, body)

    def set_run_note(self, name: str, note: str) -> views.run_tags.TagsAndNote:
        """Replace a run's note; an empty one removes it."""
        return self._edit_run(name, {"note": note})

    def delete_run(self, name: str, *, dry_run: bool = False) -> views.retention.Deletion:
        """Delete a finished run, or only check that it can be deleted. Its registered models remain."""
        return self._delete(f"/runs/{_segment(name)}", dry_run=dry_run)

    def delete_model(self, number: int, *, dry_run: bool = False) -> views.retention.Deletion:
        """Delete a model, or only check that it can be: neither it nor a descendant ever had an alias or a release."""
        return self._delete(f"/models/{number}", dry_run=dry_run)

    def retention(self, **wanted: float | None) -> views.retention.RetentionPreview:
        """Return what the retention policy would delete now. Arguments such as ``keep_last`` override its keys."""
        given = {key: value for key, value in wanted.items() if value is not None}
        with self._needs_route("have a retention policy"):
            return self._get(views.retention.RetentionPreview, "/retention", **given)

    def set_alias(self, name: str, model: int, *, expected: int | None = None) -> None:
        """Point an alias of the model's project at the model.

        With ``expected``, the alias must be at that model, or not exist if it is 0. A centre of an earlier release
        cannot compare and swap atomically, so the alias is then checked just before the change.

        Raises:
            AliasMovedError: If the alias is at another model.
        """
        path = f"/aliases/{_segment(name)}"
        if expected is not None:
            try:
                self._change("PUT", path, {"model": model, "expected": expected})
            except InputError as err:
                if not err.message.startswith("body.expected: extra"):
                    raise
            else:
                return
            current = next((row.model for row in self.aliases() if row.name == name), 0)
            if current not in (expected, model):
                raise AliasMovedError.of(name, expected, current)
        self._change("PUT", path, {"model": model})

    def roll_back_alias(self, name: str, *, project: str | None = None) -> None:
        """Point an alias at its previous model, and withdraw the release of the model that it leaves."""
        self._change("POST", f"/aliases/{_segment(name)}/rollback{_query(project)}")

    def upload_artifact(
        self,
        alias: str,
        file: Path,
        digest: str,
        *,
        project: str | None = None,
        progress: Callable[[int], None] = lambda sent_bytes: None,
    ) -> None:
        """Stream an ONNX file to the centre, which verifies its SHA-256 ``digest``."""

        def chunks() -> Iterator[bytes]:
            while chunk := source.read(1 << 20):
                yield chunk
                progress(source.tell())

        with file.open("rb") as source, self._errors():
            size_bytes = os.fstat(source.fileno()).st_size
            response = self._http.put(
                _artifact_path(alias, digest),
                params=_scope(project),
                content=chunks(),
                headers={"Content-Type": "application/octet-stream", "Content-Length": str(size_bytes)},
                timeout=UPLOAD_TIMEOUT_S,
            )
            self._check(response)

    def create_release(
        self,
        signed: SignedRelease,
        model: int,
        *,
        canary: Mapping[str, str] | None = None,
        sites: Sequence[str] = (),
        soak_s: float = 0.0,
    ) -> views.releases.ReleaseRow:
        """Start the rollout of a release whose artifact has been uploaded. Repeating the call changes nothing.

        Args:
            signed: The result of ``fl.serving.signing.sign``, with the number ``serving(alias).next_number``.
            model: The alias's model, which was exported.
            canary: The labels of the sites that receive it first.
            sites: The only sites that may receive it; empty for all.
            soak_s: How long the canaries must serve it before the other sites receive it.
        """
        release = json.loads(signed.document)
        plan = {"model": model, "canary": dict(canary or {}), "sites": list(sites), "soak_s": soak_s}
        return self._change_release(release["alias"], "", release.get("project"), dataclasses.asdict(signed) | plan)

    def continue_release(self, alias: str, number: int, *, project: str | None = None) -> views.releases.ReleaseRow:
        """End a release's canary phase, so that all sites receive it."""
        return self._change_release(alias, f"/{number}/continue", project)

    def withdraw_release(self, alias: str, number: int, *, project: str | None = None) -> views.releases.ReleaseRow:
        """Withdraw a release, so that sites return to the version they retained. The alias does not move."""
        return self._change_release(alias, f"/{number}/withdraw", project)

    def add_user(self, name: str, role: str, projects: Sequence[str]) -> None:
        """Create a user."""
        self._change("POST", "/users", {"name": name, "role": role, "projects": list(projects)})

    def set_role(self, name: str, role: str, projects: Sequence[str] | None) -> None:
        """Change a user's role and, optionally, projects."""
        body = {"role": role, **({"projects": list(projects)} if projects is not None else {})}
        self._change("PUT", f"/users/{_segment(name)}/role", body)

    def set_permission(self, name: str, permission: str, *, is_granted: bool) -> None:
        """Grant or revoke a user's permission, such as ``submit-code``."""
        self._change("PUT" if is_granted else "DELETE", f"/users/{_segment(name)}/permissions/{_segment(permission)}")

    def change_user(self, name: str, what: str) -> None:
        """``disable`` or ``enable`` a user."""
        self._change("POST", f"/users/{_segment(name)}/{what}")

    def add_token(self, user: str, name: str, days: float) -> views.models.NewToken:
        """Create an access token."""
        token = self._change("POST", f"/users/{_segment(user)}/tokens", {"name": name, "days": days})
        return views.models.NewToken(token["token"], token["user"], token["name"], token["expires_s"])

    def revoke_token(self, user: str, id: str) -> None:
        """Revoke an access token."""
        self._change("DELETE", f"/users/{_segment(user)}/tokens/{_segment(id)}")

    def projects(self) -> tuple[views.projects.ProjectRow, ...]:
        """Return the projects with their members, weights and grants."""
        return self._get(tuple[views.projects.ProjectRow, ...], "/projects")

    def add_project(self, name: str, description: str = "") -> None:
        """Create a project."""
        self._change("POST", "/projects", {"name": name, "description": description})

    def update_project(self, name: str, *, description: str | None = None, is_archived: bool | None = None) -> None:
        """Change a project's description, or archive or unarchive it."""
        self._change("PATCH", f"/projects/{_segment(name)}", {"description": description, "is_archived": is_archived})

    def set_member(self, project: str, user: str, *, is_member: bool) -> None:
        """Add a user to a project, or remove them."""
        self._change("PUT" if is_member else "DELETE", f"/projects/{_segment(project)}/members/{_segment(user)}")

    # ---- HTTP ----

    def _get(self, kind: type[T], path: str, **params: Any) -> T:
        with self._errors():
            response = self._check(self._http.get(path, params=params))
            return cast(T, _adapter(cast(Hashable, kind)).validate_json(response.content))

    def _request(self, kind: type[T], method: str, path: str, purpose: str, **options: Any) -> T:
        with self._needs_route(purpose), self._errors():
            response = self._check(self._http.request(method, path, **options))
            return cast(T, _adapter(cast(Hashable, kind)).validate_json(response.content or b"null"))

    def _pages(self, kind: type[T], path: str, limit: int | None, **params: Any) -> list[T]:
        found: list[T] = []
        after = ""
        while limit is None or len(found) < limit:
            size = min(1000, limit - len(found)) if limit is not None else 1000
            page = self._get(views.page.Page[kind], path, **params, limit=size, **({"after": after} if after else {}))  # type: ignore[valid-type]
            found += page.items
            if page.next is None:
                break
            after = page.next
        return found

    def _change(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> dict[str, Any]:
        with self._errors():
            response = self._check(self._http.request(method, path, json=body))
            return dict(response.json()) if response.content and response.content != b"null" else {}

    def _edit_run(self, name: str, body: Mapping[str, Any]) -> views.run_tags.TagsAndNote:
        found = self._change("PATCH", f"/runs/{_segment(name)}", body)
        return views.run_tags.TagsAndNote(found["name"], tuple(found["tags"]), found["note"])

    def _delete(self, path: str, *, dry_run: bool) -> views.retention.Deletion:
        if dry_run:
            with self._needs_route("delete runs and models"):
                return self._get(views.retention.Deletion, f"{path}/deletion")
        found = self._change("DELETE", path)
        with self._errors():
            return cast("views.retention.Deletion", _adapter(views.retention.Deletion).validate_python(found))

    def _change_release(
        self, alias: str, suffix: str, project: str | None, body: Mapping[str, Any] | None = None
    ) -> views.releases.ReleaseRow:
        found = self._change("POST", f"/releases/{_segment(alias)}{suffix}{_query(project)}", body)
        with self._errors():
            return cast("views.releases.ReleaseRow", _adapter(views.releases.ReleaseRow).validate_python(found))

    @contextlib.contextmanager
    def _needs_route(self, purpose: str = "release models") -> Iterator[None]:
        try:
            yield
        except InputError as err:
            if err.message != "not found":
                raise
            raise CentreTooOldError(f"the centre at {self.url} is too old to {purpose}", hint="upgrade it") from err

    def _check(self, response: httpx.Response) -> httpx.Response:
        """Return a successful response; otherwise raise the server's error."""
        if response.is_success:
            return response
        response.read()
        raise error_from_response(self.url, response)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with translated_errors(self.url):
                yield
        except (UnreachableError, RefusedError) as err:
            if self._reconnect():
                raise UnreachableError("the control plane was restarted", hint="try again") from err
            raise

    def _reconnect(self) -> bool:
        """Switch to the address and token in the state directory, and return whether they had changed."""
        if self._rediscover is None:
            return False
        try:
            current = self._rediscover()
        except FLError:  # the centre is not running
            return False
        with current:
            if (current.url, current._http.headers) == (self.url, self._http.headers):
                return False
            self.url, self._http, current._http = current.url, current._http, self._http
        return True


@functools.cache
def _adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def _time_range(last: str, from_s: float | None, to_s: float | None) -> dict[str, object]:
    return {
        name: value for name, value in {"range": last, "from": from_s, "to": to_s}.items() if value not in ("", None)
    }


def _scope(project: str | None) -> dict[str, str]:
    return {"project": project} if project else {}


def _query(project: str | None) -> str:
    return f"?project={_segment(project)}" if project else ""


def _artifact_path(alias: str, digest: str) -> str:
    return f"/releases/{_segment(alias)}/artifacts/{_segment(digest)}"


def _segment(name: str) -> str:
    """Quote a name as one segment of a URL path."""
    from urllib.parse import quote

    if name in ("", ".", ".."):
        raise InputError(f"{name!r} is not a valid name")
    return quote(name, safe="")


def server_url() -> str | None:
    """Return the control plane's URL from ``FEDFLEET_SERVER``, if set."""
    return os.environ.get("FEDFLEET_SERVER") or None


if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import ``NewToken`` lazily for programs that import it from here; see ``server.views``."""
        if name != "NewToken":
            raise AttributeError(name)
        return views.models.NewToken
