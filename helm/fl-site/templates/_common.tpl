{{/*
Helpers shared by both charts. helm/make.py copies this file from helm/common into each chart.
helm upgrade --reuse-values ignores the new chart's defaults, so templates must tolerate the absence of any value that
was added after the first release.
*/}}

{{- define "fl.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{- define "fl.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trimSuffix "-" -}}
{{- else -}}
{{- $name := include "fl.name" . -}}
{{- if contains $name .Release.Name -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Selector labels, which must never change for a release. Argument: dict root, component. */}}
{{- define "fl.selector" -}}
app.kubernetes.io/name: {{ include "fl.name" .root }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{- define "fl.labels" -}}
{{ include "fl.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_" }}
{{- with .root.Values.labels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
Refuse an upgrade that changes an immutable field of a claim, before Helm has changed anything. Such a claim has state,
so it cannot get a new name. Argument: dict root, name, key (of its values), class, mode.
*/}}
{{- define "fl.checkClaim" -}}
{{- with (lookup "v1" "PersistentVolumeClaim" .root.Release.Namespace .name).spec -}}
{{- $fix := printf "keep the value, or copy the data to a new claim and set %s.existingClaim" $.key -}}
{{- if and $.class (ne $.class (.storageClassName | default "")) -}}
{{- fail (printf "%s.storageClassName is %s, but the claim %s has %q, which cannot change: %s" $.key $.class $.name (.storageClassName | default "") $fix) -}}
{{- end -}}
{{- if and $.mode (not (has $.mode .accessModes)) -}}
{{- fail (printf "%s.accessMode is %s, but the claim %s has %s, which cannot change: %s" $.key $.mode $.name (first .accessModes) $fix) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/*
Refuse an upgrade that changes the release's names. A Deployment's selector is immutable, and a claim with a new name
would be empty. Argument: dict root, component, hasClaim (whether the chart creates the claim with the state).
*/}}
{{- define "fl.checkNames" -}}
{{- $root := .root -}}
{{- $wanted := dict "app.kubernetes.io/instance" $root.Release.Name "app.kubernetes.io/component" .component -}}
{{- $label := "app.kubernetes.io/name" -}}
{{- if $root.Release.IsUpgrade -}}
{{- range (lookup "apps/v1" "Deployment" $root.Release.Namespace "").items -}}
{{- $found := .spec.selector.matchLabels | default dict -}}
{{- if deepEqual (omit $found $label) $wanted -}}
{{- if ne .metadata.name (include "fl.fullname" $root) -}}
{{- if $.hasClaim -}}
{{- fail (printf "nameOverride or fullnameOverride renames %s, whose claim cannot change its name and would be replaced by an empty one: keep the value, or set storage.existingClaim: %s-home" .metadata.name .metadata.name) -}}
{{- end -}}
{{- else if ne (get $found $label) (include "fl.name" $root) -}}
{{- fail (printf "nameOverride changes the selector of the Deployment %s, which cannot change: set nameOverride: %s" .metadata.name (get $found $label)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* An image reference; the tag latest is rejected. Argument: dict root, key, image. */}}
{{- define "fl.image" -}}
{{- $tag := default .root.Chart.AppVersion .image.tag -}}
{{- if not .image.repository -}}
{{- fail (printf "%s.repository is empty: set it to the image's name" .key) -}}
{{- end -}}
{{- if .image.digest -}}
{{- printf "%s@%s" .image.repository .image.digest -}}
{{- else if eq $tag "latest" -}}
{{- fail (printf "%s.tag is latest, which can point to a different image later: set a version, or %s.digest" .key .key) -}}
{{- else -}}
{{- printf "%s:%s" .image.repository $tag -}}
{{- end -}}
{{- end }}

{{/* runAsUser, runAsGroup and fsGroup as a JSON object; empty if the cluster assigns them. */}}
{{- define "fl.podIds" -}}
{{- $given := .Values.podSecurity | default dict -}}
{{- $ids := dict -}}
{{- if not $given.assignedIds -}}
{{- range $key := list "runAsUser" "runAsGroup" "fsGroup" -}}
{{- $_ := set $ids $key (dig $key 10001 $given | int64) -}}
{{- end -}}
{{- end -}}
{{- toJson $ids -}}
{{- end }}

{{/* A pod's supplemental groups, as JSON. Argument: the root, or dict Values, extraGroups. */}}
{{- define "fl.groups" -}}
{{- $groups := list -}}
{{- range concat ((default dict .Values.podSecurity).supplementalGroups | default list) (.extraGroups | default list) -}}
{{- $groups = append $groups (int64 .) -}}
{{- end -}}
{{- uniq $groups | toJson -}}
{{- end }}

{{/* Security contexts for the restricted Pod Security Standard: one for pods, with optional extraGroups, one for containers. */}}
{{- define "fl.podSecurity" -}}
{{- $ids := include "fl.podIds" . | fromJson -}}
runAsNonRoot: true
{{- range $key := list "runAsUser" "runAsGroup" "fsGroup" }}
{{- if hasKey $ids $key }}
{{ $key }}: {{ get $ids $key | int64 }}
{{- end }}
{{- end }}
{{- with include "fl.groups" . | fromJsonArray }}
supplementalGroups: {{ toJson . }}
{{- end }}
# Preserve file modes: keys are 0600 and are rejected if others can read them.
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{/*
The pod's TCP buffer limits, as further lines of its security context. These sysctls are safe since Kubernetes 1.32. They
are opt-in, because a chart cannot see an older kubelet or a pinned Pod Security version, which would reject the pod.
*/}}
{{- define "fl.tcpBuffers" -}}
{{- if and .Values.tcpBufferMiB (semverCompare ">=1.32-0" .Capabilities.KubeVersion.Version) -}}
{{- $bytes := mul (int64 .Values.tcpBufferMiB) 1048576 -}}
sysctls:
  - name: net.ipv4.tcp_rmem
    value: "4096 131072 {{ $bytes }}"
  - name: net.ipv4.tcp_wmem
    value: "4096 16384 {{ $bytes }}"
{{- end -}}
{{- end }}

{{- define "fl.tcpBuffersNote" -}}
{{- if and .Values.tcpBufferMiB (not (include "fl.tcpBuffers" .)) }}

WARNING: tcpBufferMiB is ignored before Kubernetes 1.32. Set net.ipv4.tcp_rmem and net.ipv4.tcp_wmem on the nodes instead.
{{- end -}}
{{- end }}

{{- define "fl.security" -}}
allowPrivilegeEscalation: false
privileged: false
readOnlyRootFilesystem: true
runAsNonRoot: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* Annotations of a resource that holds state. Argo CD honours Helm's annotation on deletion, but not when pruning. */}}
{{- define "fl.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
{{- end }}

{{- define "fl.pullSecrets" -}}
{{- range . }}
- name: {{ . }}
{{- end }}
{{- end }}

{{- define "fl.environment" -}}
- name: HOME
  value: /tmp
- name: FLWR_TELEMETRY_ENABLED
  value: "0"
- name: FLWR_DISABLE_UPDATE_CHECK
  value: "1"
{{- if and .Values.logFormat (not (hasKey .Values.env "FEDFLEET_LOG_FORMAT")) }}
- name: FEDFLEET_LOG_FORMAT
  value: {{ .Values.logFormat }}
{{- end }}
{{- range $name, $value := .Values.env }}
- name: {{ $name }}
  value: {{ $value | quote }}
{{- end }}
{{- end }}

{{- define "fl.scheduling" -}}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{/* Resources as strings, omitting empty requests or limits. */}}
{{- define "fl.resources" -}}
{{- $given := dict -}}
{{- range $half := list "requests" "limits" -}}
{{- with index $.resources $half -}}
{{- $all := dict -}}
{{- range $name, $amount := . -}}
{{- $_ := set $all $name (toString $amount) -}}
{{- end -}}
{{- $_ := set $given $half $all -}}
{{- end -}}
{{- end -}}
{{- toYaml $given -}}
{{- end }}

{{/* Egress rule for DNS. It names no peer, so that it also covers node-local caches. Argument: list of ports. */}}
{{- define "fl.egressDns" -}}
# any pod --> DNS
- ports:
    {{- range . }}
    - port: {{ . }}
      protocol: UDP
    - port: {{ . }}
      protocol: TCP
    {{- end }}
{{- end }}

{{/*
Egress to addresses and ports. Argument: dict cidrs, ports. "Anywhere" is a rule without peers, because on Cilium an
ipBlock matches neither pods nor nodes, not even 0.0.0.0/0 (cilium/cilium#20550; still so in 1.18).
*/}}
{{- define "fl.egressCidrs" -}}
{{- $cidrs := .cidrs | default list -}}
- ports:
    {{- range .ports }}
    - port: {{ . }}
      protocol: TCP
    {{- end }}
  {{- if and $cidrs (not (and (has "0.0.0.0/0" $cidrs) (has "::/0" $cidrs))) }}
  to:
    {{- range $cidrs }}
    - ipBlock:
        cidr: {{ . }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* Selects a namespace. Before 1.21 namespaces have no name label, so all namespaces are selected. */}}
{{- define "fl.namespaceSelector" -}}
{{- if semverCompare ">=1.21-0" .root.Capabilities.KubeVersion.Version -}}
matchLabels:
  kubernetes.io/metadata.name: {{ .namespace }}
{{- else -}}
{}
{{- end -}}
{{- end }}

{{/* Fails for a null in a list, for which toToml would return its error as the text. Argument: list of key and value. */}}
{{- define "fl.refuseNullItems" -}}
{{- $key := first . -}}
{{- $value := last . -}}
{{- if kindIs "map" $value -}}
{{- range $name, $item := $value }}{{ include "fl.refuseNullItems" (list (printf "%s.%s" $key $name) $item) }}{{ end -}}
{{- else if kindIs "slice" $value -}}
{{- range $index, $item := $value -}}
{{- $itemKey := printf "%s[%d]" $key $index -}}
{{- if kindIs "invalid" $item }}{{ fail (printf "%s is null: remove that item, or give it a value" $itemKey) }}{{ end -}}
{{- include "fl.refuseNullItems" (list $itemKey $item) -}}
{{- end -}}
{{- end -}}
{{- end }}
