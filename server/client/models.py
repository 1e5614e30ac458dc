"""The model registry methods of ``Client``."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Unpack

from fl.errors import ConfigError
from server import views
from server.client.connection import Connection, segment
from server.client.parameters import ModelFields, ModelQuery
from server.client.submission import as_written, size_query

if TYPE_CHECKING:
    from fl.serving.release import SignedRelease
    from server.views.model.derived import Derived
    from server.views.model.erasure import Erasure


class ModelMethods(Connection):
    """Models, aliases and releases."""

    def models(self, *, limit: int | None = None, **wanted: Unpack[ModelQuery]) -> list[views.models.ModelRow]:
        """Return the models in the registry."""
        return self._pages(views.models.ModelRow, "/models", limit, **wanted)

    def model(self, reference: str, *, project: str | None = None) -> views.models.ModelRow:
        """Return a model by number or alias. ``project`` is needed if several of the user's projects have the alias."""
        return self._get(views.models.ModelRow, f"/models/{segment(reference)}", **scope(project))

    def model_card(self, reference: str, *, project: str | None = None) -> views.model_card.ModelCard:
        """Return a model's card: its data, metrics, privacy, evaluations, votes, lineage, aliases and deployments."""
        return self._get(views.model_card.ModelCard, f"/models/{segment(reference)}/card", **scope(project))

    def register_model(self, **fields: Unpack[ModelFields]) -> views.models.ModelRow:
        """Register uploaded weights; the arguments are the body of ``POST /models``. See ``Federation.register``."""
        query = size_query(fields.get("upload"))
        return self._request(views.models.ModelRow, "POST", "/models", params=query, json=as_written(fields))

    def download(self, reference: str, *, project: str | None = None) -> Iterator[bytes]:
        """Yield a model's safetensors file in chunks. The centre audits the download."""
        path = f"/models/{segment(reference)}/file"
        with self._errors(), self._http.stream("GET", path, params=scope(project)) as response:
            self._check(response)
            yield from response.iter_bytes(1 << 20)

    def derived(self, *, site: str = "", dataset: str = "") -> Derived:
        """Return the ``models`` and ``runs`` that used a site, a dataset or both, and their descendants."""
        from server.views.model.derived import Derived

        return self._get(Derived, "/derived", site=site, dataset=dataset)

    def erase_model(self, number: int, *, reason: str = "", dry_run: bool = False) -> Erasure:
        """As an admin, erase a model's weights, delete its run and withdraw its releases. Its card remains."""
        from server.views.model.erasure import Erasure

        path = f"/models/{number}/erasure"
        if dry_run:
            return self._get(Erasure, path)
        return self._request(Erasure, "POST", path, json={"reason": reason})

    def aliases(self) -> tuple[views.models.AliasRow, ...]:
        """Return the model aliases."""
        return self._get(tuple[views.models.AliasRow, ...], "/aliases")

    def set_alias(self, name: str, model: int, *, expected: int | None = None) -> None:
        """Point an alias of the model's project at the model.

        With ``expected``, the alias must be at that model, or not exist if it is 0.

        Raises:
            AliasMovedError: If the alias is at another model.
        """
        precondition = {} if expected is None else {"expected": expected}
        self._change("PUT", f"/aliases/{segment(name)}", {"model": model, **precondition})

    def roll_back_alias(self, name: str, *, project: str | None = None) -> None:
        """Point an alias at its previous model, and withdraw the release of the model that it leaves."""
        self._request(object, "POST", f"/aliases/{segment(name)}/rollback", params=scope(project))

    def releases(self, alias: str = "", *, project: str | None = None) -> tuple[views.releases.Serving, ...]:
        """Return the released aliases, with their rollouts and the version at each site."""
        return self._get(tuple[views.releases.Serving, ...], "/releases", alias=alias, **scope(project))

    def serving(self, alias: str, *, project: str | None = None) -> views.releases.Serving:
        """Return one alias's releases and the version at each site, even if it has no release yet."""
        return self._get(views.releases.Serving, f"/releases/{segment(alias)}", **scope(project))

    def has_artifact(self, alias: str, digest: str, *, project: str | None = None) -> bool:
        """Return whether the centre has the ONNX file with this SHA-256 for the alias's project."""
        try:
            self._get(dict[str, Any], artifact_path(alias, digest), **scope(project))
        except ConfigError as err:
            if err.code != "no_artifact":
                raise
            return False
        return True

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

    def _change_release(
        self, alias: str, suffix: str, project: str | None, body: Mapping[str, Any] | None = None
    ) -> views.releases.ReleaseRow:
        path = f"/releases/{segment(alias)}{suffix}"
        return self._request(views.releases.ReleaseRow, "POST", path, params=scope(project), json=body)


def scope(project: str | None) -> dict[str, str]:
    return {"project": project} if project else {}


def artifact_path(alias: str, digest: str) -> str:
    return f"/releases/{segment(alias)}/artifacts/{segment(digest)}"
