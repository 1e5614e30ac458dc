{{/* Helpers and value validation for the model servers. */}}

{{- define "serving.isEnabled" -}}{{- if (default dict .Values.serving).enabled }}true{{ end }}{{- end }}

{{- define "serving.name" -}}{{ include "fl.fullname" . }}-serving{{- end }}

{{- define "serving.claim" -}}
{{- default (printf "%s-models" (include "fl.fullname" .)) .Values.serving.storage.existingClaim -}}
{{- end }}

{{/* The [serving] table of site.toml, as JSON. */}}
{{- define "serving.settings" -}}
{{- $name := include "serving.name" . -}}
{{- $table := dict "models_dir" "/models" -}}
{{- $_ := set $table "address" (printf "%s.%s.svc:%d" $name .Release.Namespace (int .Values.serving.service.port)) -}}
{{- $_ := set $table "servers" (printf "%s-status.%s.svc:8081" $name .Release.Namespace) -}}
{{- toJson $table -}}
{{- end }}

{{/* The [serving] table of the initial policy, as TOML; empty if policy.serving names no model. */}}
{{- define "serving.policy" -}}
{{- $given := default dict .Values.policy.serving -}}
{{- if $given.models -}}
{{- $table := dict "models" $given.models "keys" $given.keys "share_metrics" (default false $given.shareMetrics) -}}
{{- toToml (dict "serving" $table) | trim -}}
{{- end -}}
{{- end }}

{{/*
Scheduling fields of a pod that mounts the model volume. Argument: dict root, beside (a list of components).

Only one node can mount a ReadWriteOnce volume. The model servers therefore follow the site's pod, and a new site pod
returns to their node. The site's term also matches the site's pod itself, so that it can be the first to be scheduled.
*/}}
{{- define "serving.scheduling" -}}
{{- $root := .root -}}
{{- $affinity := deepCopy $root.Values.affinity -}}
{{- if eq $root.Values.serving.storage.accessMode "ReadWriteOnce" -}}
{{- $affinity = include "site.affinityBeside" . | fromJson -}}
{{- end -}}
{{- $placed := include "site.placement" (dict "root" $root "base" $root.Values "runsTasks" (not (include "site.isPod" $root))) | fromJson -}}
{{- include "fl.scheduling" (dict "Values" (merge $placed (dict "affinity" $affinity) (pick $root.Values "priorityClassName"))) -}}
{{- end }}

{{- define "serving.validate" -}}
{{- $allowed := default dict .Values.policy.serving -}}
{{- if or $allowed.models $allowed.keys -}}
{{- if not (and $allowed.models $allowed.keys) -}}
{{- fail "policy.serving needs both models and keys: set the aliases to serve, and the public keys of their signers" -}}
{{- end -}}
{{- if not (include "site.initialPolicy" .) -}}
{{- fail "policy.serving extends the initial policy, which a site with policy.publicKey does not get: put [serving] into the owner's policy.toml" -}}
{{- end -}}
{{- if not (include "serving.isEnabled" .) -}}
{{- fail "policy.serving names models, but there is no model server: set serving.enabled" -}}
{{- end -}}
{{- end -}}
{{- if include "serving.isEnabled" . -}}
{{- $s := .Values.serving -}}
{{- if not (hasKey $s "idleUnloadSeconds") -}}
{{- fail "the defaults of serving are missing: upgrade with --reset-then-reuse-values instead of --reuse-values" -}}
{{- end -}}
{{- if not (include "site.isPersistent" .) -}}
{{- fail "serving.enabled needs a persistent volume, because a site must remember which releases it rolled back: set storage.persistent or storage.existingClaim" -}}
{{- end -}}
{{- if eq (include "serving.claim" .) (include "site.stateClaim" .) -}}
{{- fail "serving.storage.existingClaim is the claim with the site's keys: the model servers need a separate one" -}}
{{- end -}}
{{- range .Values.data -}}
{{- if and (not (include "site.isPod" $)) (eq (include "site.claim" (dict "root" $ "entry" .)) (include "serving.claim" $)) -}}
{{- fail (printf "serving.storage.existingClaim is the claim of the data %s: the model servers need a separate one" .name) -}}
{{- end -}}
{{- end -}}
{{- range $key := list "auth" "tls" -}}
{{- if has (get $s $key).existingSecret (list $.Values.identity.secretName $.Values.enrolment.existingSecret) -}}
{{- fail (printf "serving.%s.existingSecret is the Secret with the site's identity or join token: use a separate one" $key) -}}
{{- end -}}
{{- end -}}
{{- if gt (int $s.autoscaling.minReplicas) (int $s.autoscaling.maxReplicas) -}}
{{- fail (printf "serving.autoscaling.minReplicas is %d, more than maxReplicas (%d): raise maxReplicas" (int $s.autoscaling.minReplicas) (int $s.autoscaling.maxReplicas)) -}}
{{- end -}}
{{- if and $s.autoscaling.enabled (not $s.keda.enabled) (not (default dict $s.resources.requests).cpu) -}}
{{- fail "serving.autoscaling measures CPU relative to serving.resources.requests.cpu, which is unset: set it" -}}
{{- end -}}
{{- if and $s.keda.enabled $s.tls.existingSecret -}}
{{- fail "serving.keda.enabled routes plain HTTP through KEDA's interceptor: remove serving.tls.existingSecret, terminate TLS in front of the interceptor, and set serving.tls.behindProxy" -}}
{{- end -}}
{{- if and $s.keda.enabled (not $s.keda.hosts) -}}
{{- fail "serving.keda.hosts is empty: set the host names that clients send to KEDA's interceptor" -}}
{{- end -}}
{{- if not (or $s.tls.existingSecret $s.tls.behindProxy) -}}
{{- fail "serving.tls.existingSecret is empty, so tokens and inputs would cross the network unencrypted: name a Secret of type kubernetes.io/tls, or set serving.tls.behindProxy if a proxy provides TLS" -}}
{{- end -}}
{{- end -}}
{{- end }}
