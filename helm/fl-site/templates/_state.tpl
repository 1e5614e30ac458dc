{{/* The volume with the site's state directory. */}}

{{- define "site.isPersistent" -}}{{- if or .Values.storage.persistent .Values.storage.existingClaim }}true{{ end }}{{- end }}

{{/* The name of its claim; empty for an emptyDir. */}}
{{- define "site.stateClaim" -}}
{{- if include "site.isPersistent" . -}}
{{- default (printf "%s-home" (include "fl.fullname" .)) .Values.storage.existingClaim -}}
{{- end -}}
{{- end }}

{{/* Refuse an upgrade whose new pod would start without the state of the present one, before Helm changes anything. */}}
{{- define "site.checkState" -}}
{{- $root := . -}}
{{- $abandon := toString .Values.storage.abandon -}}
{{- $wanted := include "site.stateClaim" . -}}
{{- $orAbandon := printf "to start without it, add --set storage.abandon=%d" (int .Release.Revision) -}}
{{- if and .Release.IsUpgrade (ne $abandon (toString .Release.Revision)) -}}
{{- range $deployment := (lookup "apps/v1" "Deployment" .Release.Namespace "").items -}}
{{- $labels := $deployment.spec.selector.matchLabels | default dict -}}
{{- if and (eq (get $labels "app.kubernetes.io/instance") $root.Release.Name) (eq (get $labels "app.kubernetes.io/component") "site") -}}
{{- range $volume := $deployment.spec.template.spec.volumes -}}
{{- $claim := dig "persistentVolumeClaim" "claimName" "" $volume -}}
{{- if ne $volume.name "home" -}}
{{- else if not $claim -}}
{{- if or $wanted (ne $abandon "always") -}}
{{- fail (printf "the site's state (egress log, approvals, ledgers, models) is in an emptyDir, which this upgrade would delete: run sh \"$(fl fleet chart fl-site)\"/move-state.sh %s %s (the script is also in this chart), then upgrade with storage.persistent=true; %s" $root.Release.Namespace $deployment.metadata.name $orAbandon) -}}
{{- end -}}
{{- else if not $wanted -}}
{{- fail (printf "storage.persistent is false, so the site would start without its state in the claim %s: add --set storage.persistent=true; %s" $claim $orAbandon) -}}
{{- else if and (ne $claim $wanted) (not $root.Values.storage.existingClaim) -}}
{{- fail (printf "storage.existingClaim is empty, so the site would start without its state in the claim %s: add --set storage.existingClaim=%s; %s" $claim $claim $orAbandon) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
