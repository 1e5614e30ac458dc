{{/* Names, configuration files and value validation for the centre. */}}

{{- define "server.home" -}}/var/lib/fedfleet/server{{- end }}

{{- define "server.backupClaim" -}}
{{- default (printf "%s-backup" (include "fl.fullname" .)) .Values.backup.existingClaim -}}
{{- end }}

{{/* The class of the backups' claim. A cluster that needs storage.storageClassName may have no default class. */}}
{{- define "server.backupClass" -}}
{{- $class := .Values.backup.storageClassName -}}
{{- ternary $class .Values.storage.storageClassName (kindIs "string" $class) -}}
{{- end }}

{{/*
Refuse a claim for backups that would keep a working centre's new pod pending, and an inherited class that differs from
the claim's. Argument: dict root, name, home (the centre's claim), class.
*/}}
{{- define "fl.checkBackupClaim" -}}
{{- $claim := (lookup "v1" "PersistentVolumeClaim" .root.Release.Namespace .name).spec -}}
{{- $home := (lookup "v1" "PersistentVolumeClaim" .root.Release.Namespace .home).spec -}}
{{- if not (kindIs "string" .root.Values.backup.storageClassName) -}}
{{- if and $claim .class (ne .class (dig "storageClassName" "" ($claim | default dict))) -}}
{{- fail (printf "backup.storageClassName is unset and so means %s, but the claim %s has another class, which cannot change: set backup.storageClassName: %q" .class .name ($claim.storageClassName | default "")) -}}
{{- else if and $home (not $claim) (not .class) (not (get ($home | default dict) "storageClassName")) -}}
{{- fail (printf "backups need a second volume, but the claim %s has no StorageClass, so the cluster may provide none: set backup.storageClassName (empty for the cluster's default) or backup.existingClaim, or backup.enabled: false" .home) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* server.toml. Helm renders integers as floats, so they are converted back. */}}
{{- define "server.settings" -}}
{{- $v := .Values -}}
{{- $enrolment := dict "approval" $v.enrolment.approval "token_hours" $v.enrolment.tokenHours "certificate_days" $v.enrolment.certificateDays -}}
{{- $gateway := dict "listen" (list (printf "%s:8443" $v.listen)) "health" (printf "%s:8081" $v.listen) -}}
{{- $toml := dict "addresses" $v.addresses "enrolment" $enrolment "gateway" $gateway -}}
{{- if $v.control.enabled -}}
{{- $control := dict "listen" (printf "%s:8444" $v.listen) -}}
{{- $host := ternary $v.control.ingress.host $v.control.gatewayApi.host $v.control.ingress.enabled -}}
{{- if $host }}{{ $_ := set $control "public_url" (printf "https://%s" $host) }}{{ end -}}
{{- $_ := set $toml "control" $control -}}
{{- end -}}
{{- if $v.store.existingSecret -}}
{{- $_ := set $toml "store" (dict "url_file" "/run/fedfleet/store.url") -}}
{{- end -}}
{{- if $v.monitoring.tokenSecret.existingSecret -}}
{{- $_ := set $toml "access" (dict "metrics_token_file" "/run/fedfleet/metrics.token") -}}
{{- end -}}
{{- if $v.control.oidc.caKey -}}
{{- $_ := set $toml "oidc" (dict "ca_file" "/run/fedfleet/oidc-ca.pem") -}}
{{- end -}}
{{- include "fl.refuseNullItems" (list "settings" $v.settings) -}}
{{- $toml = mergeOverwrite $toml (deepCopy $v.settings) -}}
{{- regexReplaceAll "(?m) = (-?[0-9]+)[.]0$" (toToml $toml) " = ${1}" | trim -}}
{{- end }}

{{/* Port of a URL. */}}
{{- define "server.port" -}}
{{- $parts := urlParse . -}}
{{- regexFind ":[0-9]+$" $parts.host | trimPrefix ":" | default (ternary "443" "80" (eq $parts.scheme "https")) -}}
{{- end }}

{{/* Egress rules for the identity provider, the trace collector and the HTTP proxy. */}}
{{- define "server.egressOutside" -}}
{{- $env := .Values.env -}}
{{- $oidc := .Values.settings.oidc | default dict -}}
{{- with $oidc.issuer }}
# control plane --> identity provider
{{ include "fl.egressCidrs" (dict "cidrs" $.Values.control.oidc.cidrs "ports" (list (include "server.port" .))) }}
{{- end }}
{{- with (default $env.OTEL_EXPORTER_OTLP_ENDPOINT $env.OTEL_EXPORTER_OTLP_TRACES_ENDPOINT) }}
# centre --> trace collector
{{ include "fl.egressCidrs" (dict "cidrs" (list "0.0.0.0/0" "::/0") "ports" (list (include "server.port" .))) }}
{{- end }}
{{- $proxyPorts := list -}}
{{- range $name, $url := $env -}}
{{- if and $url (has (upper $name) (list "HTTPS_PROXY" "HTTP_PROXY" "ALL_PROXY")) -}}
{{- $proxyPorts = append $proxyPorts (include "server.port" (ternary $url (printf "http://%s" $url) (contains "://" $url))) -}}
{{- end -}}
{{- end -}}
{{- with $proxyPorts | uniq }}
# centre --> HTTP proxy
{{ include "fl.egressCidrs" (dict "cidrs" $.Values.networkPolicy.proxyCidrs "ports" .) }}
{{- end }}
{{- end }}

{{/* Egress rules for notifications. */}}
{{- define "server.egressNotify" -}}
{{- $ports := list -}}
{{- range .Values.settings.notify -}}
{{- with .webhook -}}
{{- if .url_file -}}
{{- $ports = concat $ports ($.Values.notify.urlFilePorts | default (list 443) | toStrings) -}}
{{- else -}}
{{- $ports = append $ports (include "server.port" (.url | default "")) -}}
{{- end -}}
{{- end -}}
{{- with .email }}{{ $ports = append $ports (regexFind "[0-9]+$" (.server | default "") | default "25") }}{{ end -}}
{{- end -}}
{{- with $ports | uniq | sortAlpha }}
# control plane --> mail servers and webhooks
{{ include "fl.egressCidrs" (dict "cidrs" $.Values.notify.cidrs "ports" .) }}
{{- end }}
{{- end }}

{{/*
The newest version of a Gateway API kind that the cluster serves. TLSRoute is v1 since 1.5, which no longer serves
v1alpha2; BackendTLSPolicy is v1 since 1.4. When rendering without a cluster, the given version is used.
*/}}
{{- define "server.gatewayVersion" -}}
{{- $group := "gateway.networking.k8s.io" -}}
{{- $has := .root.Capabilities.APIVersions -}}
{{- $served := list -}}
{{- range .versions -}}
{{- if $has.Has (printf "%s/%s/%s" $group . $.kind) }}{{ $served = append $served (printf "%s/%s" $group .) }}{{ end -}}
{{- end -}}
{{- if and (has .given $served) (not .isDefault) -}}
{{- .given -}}
{{- else if $served -}}
{{- first $served -}}
{{- else if $has.Has (printf "%s/v1/Gateway" $group) -}}
{{- fail (printf "%s: the cluster's Gateway API has no %s: install %s" .key .kind .since) -}}
{{- else -}}
{{- .given -}}
{{- end -}}
{{- end }}

{{/* The TLS server names that a route to the gateway accepts, as a JSON list. Argument: ingress or gatewayApi. */}}
{{- define "server.routeHosts" -}}
{{- ternary (list .host "gateway.fedfleet") (list .host) (dig "acceptFixedName" true .) | uniq | toJson -}}
{{- end }}

{{/* Whether a route's host, which may be a wildcard, matches one of the addresses. Argument: dict root, route. */}}
{{- define "server.isHostListed" -}}
{{- $pattern := printf "^%s:[0-9]+$" (regexQuoteMeta .route.host | replace "\\*" ".+") -}}
{{- range .root.Values.addresses }}{{ if regexMatch $pattern (lower .) }}true{{ end }}{{ end -}}
{{- end }}

{{/* parentRefs with the API server's defaults written out, because Argo CD would report them as drift. */}}
{{- define "server.parentRefs" -}}
{{- $refs := list -}}
{{- range . }}{{ $refs = append $refs (mergeOverwrite (dict "group" "gateway.networking.k8s.io" "kind" "Gateway") .) }}{{ end -}}
{{- toYaml $refs -}}
{{- end }}

{{/* The API version of Traefik's ServersTransport, if the cluster serves one. Traefik 2.10 changed the group. */}}
{{- define "server.traefikVersion" -}}
{{- $served := list -}}
{{- range list "traefik.io/v1alpha1" "traefik.containo.us/v1alpha1" -}}
{{- if $.Capabilities.APIVersions.Has (printf "%s/ServersTransport" .) }}{{ $served = append $served . }}{{ end -}}
{{- end -}}
{{- first $served | default "" -}}
{{- end }}

{{/*
Whether Traefik may serve the dashboard's Ingress. The class does not tell: it is often empty, and MicroK8s 1.35 also
calls Traefik public and nginx. Other controllers ignore what the chart adds for Traefik.
*/}}
{{- define "server.hasTraefik" -}}
{{- with .Values.control.ingress -}}
{{- if and .enabled (or .caSecret (contains "traefik" .className) (include "server.traefikVersion" $)) }}true{{ end -}}
{{- end -}}
{{- end }}

{{/*
Whether the chart tells Traefik how to reach the control plane. On port 443 Traefik uses HTTPS by itself, so such a
release may work with Traefik's own settings, and is left alone unless caSecret is set.
*/}}
{{- define "server.hasTransport" -}}
{{- $control := .Values.control -}}
{{- $isPlain := (.Values.settings.control | default dict).insecure_http -}}
{{- if and (include "server.hasTraefik" .) (not $isPlain) (or $control.ingress.caSecret (ne (int $control.port) 443)) }}true{{ end -}}
{{- end }}

{{/* The Secret with the CA that Traefik trusts; empty for the public CAs. */}}
{{- define "server.caSecret" -}}
{{- $isOwn := not (.Values.settings.control | default dict).certificate_file -}}
{{- .Values.control.ingress.caSecret | default (ternary (printf "%s-ca" (include "fl.fullname" .)) "" $isOwn) -}}
{{- end }}

{{/*
The annotations that make ingress-nginx verify the control plane, as JSON. By default it accepts any certificate, and it
has no public CAs. Until the Secret exists, it denies the location.
*/}}
{{- define "server.nginxVerification" -}}
{{- $ingress := .Values.control.ingress -}}
{{- $prefix := "nginx.ingress.kubernetes.io/" -}}
{{- $annotations := dict -}}
{{- $usesHttps := eq (get ($ingress.annotations | default dict) (print $prefix "backend-protocol") | upper) "HTTPS" -}}
{{- if and $ingress.enabled $usesHttps (not (contains "traefik" $ingress.className)) -}}
{{- $name := ternary "localhost" $ingress.host (not (.Values.settings.control | default dict).certificate_file) -}}
{{- $secret := $ingress.caSecret | default (printf "%s-ca" (include "fl.fullname" .)) -}}
{{- range $key, $value := dict "secret" (printf "%s/%s" .Release.Namespace $secret) "verify" "on" "verify-depth" "3" "name" $name -}}
{{- $_ := set $annotations (print $prefix "proxy-ssl-" $key) $value -}}
{{- end -}}
{{- end -}}
{{- toJson $annotations -}}
{{- end }}

{{/* Annotations of the Service behind the dashboard's Ingress. Traefik reads its backend settings only there. */}}
{{- define "server.backendAnnotations" -}}
annotations:
  traefik.ingress.kubernetes.io/service.serversscheme: https
  traefik.ingress.kubernetes.io/service.serverstransport: {{ .Release.Namespace }}-{{ include "fl.fullname" . }}-control@kubernetescrd
{{- end }}

{{/* Whether the hook that applies pipelines is enabled. */}}
{{- define "server.appliesPipelines" -}}
{{- if (.Values.pipelines | default dict).existingSecret }}true{{ end -}}
{{- end }}

{{/* The commands that create that hook's user and Secret. They keep the token out of arguments and files. */}}
{{- define "server.pipelinesSecretCommands" -}}
{{- $pipelines := .Values.pipelines -}}
{{- $kubectl := printf "kubectl -n %s" .Release.Namespace -}}
centre="{{ $kubectl }} exec deployment/{{ include "fl.fullname" . }} -c server --"
token=$($centre fl server user add gitops --role operator --project {{ $pipelines.project | default "default" }} --days 365) &&
  printf %s "$token" | {{ $kubectl }} create secret generic {{ $pipelines.existingSecret }} --from-file={{ $pipelines.key | default "token" }}=/dev/stdin
{{- with dig "caKey" "ca.crt" $pipelines }} \
    --from-literal={{ . }}="$($centre cat {{ include "server.home" $ }}/control/authorities.pem)"
{{- end }}
{{- end }}

{{- define "server.validate" -}}
{{- if not .Values.addresses -}}
{{- fail "addresses is empty: set the gateway's address for sites, such as [fl.example.org:8443]" -}}
{{- end -}}
{{- if and .Values.backup.restore (not .Values.backup.enabled) -}}
{{- fail "backup.restore needs the backup volume: set backup.enabled: true" -}}
{{- end -}}
{{- $authority := .Values.rosterAuthority -}}
{{- if and $authority.publicKey $authority.keyHere -}}
{{- fail "rosterAuthority has both publicKey and keyHere: set only one" -}}
{{- end -}}
{{- if not (or $authority.publicKey $authority.keyHere) -}}
{{- fail "rosterAuthority.publicKey is empty: run fl server roster init, and add --set-file rosterAuthority.publicKey=roster-authority.pub (or set rosterAuthority.keyHere: true)" -}}
{{- end -}}
{{- range $key := list "addresses" -}}
{{- if hasKey $.Values.settings $key }}{{ fail (printf "settings.%s is not allowed: use the top-level value %s" $key $key) }}{{ end -}}
{{- end -}}
{{- with .Values.notify -}}
{{- if ne (empty .existingSecret) (empty .keys) }}{{ fail "notify.existingSecret and notify.keys must be set together" }}{{ end -}}
{{- end -}}
{{- range .Values.settings.notify -}}
{{- $file := dig "webhook" "url_file" "" . -}}
{{- if and $file (hasPrefix "/run/fedfleet/" $file) (not (has (trimPrefix "/run/fedfleet/notify-" $file) $.Values.notify.keys)) -}}
{{- fail (printf "settings.notify has the url_file %s, which is not mounted: use /run/fedfleet/notify-KEY, and list KEY in notify.keys" $file) -}}
{{- end -}}
{{- end -}}
{{- $passes := get .Values.ingress.annotations "nginx.ingress.kubernetes.io/ssl-passthrough" -}}
{{- if and .Values.ingress.enabled .Values.ingress.className (not (contains "nginx" .Values.ingress.className)) (eq (len .Values.ingress.annotations) 1) $passes -}}
{{- fail (printf "ingress.className is %s, but ingress.annotations are for ingress-nginx: this controller would terminate TLS, which breaks mTLS between sites and the gateway; set its TLS passthrough annotation, or use gatewayApi or service.type LoadBalancer" .Values.ingress.className) -}}
{{- end -}}
{{- if and .Values.ingress.enabled (not .Values.ingress.host) }}{{ fail "ingress.host is empty: set the host name that sites connect to" }}{{ end -}}
{{- $control := .Values.control -}}
{{- if and $control.oidc.caKey (not (and $control.oidc.existingSecret .Values.settings.oidc)) -}}
{{- fail "control.oidc.caKey needs control.oidc.existingSecret and settings.oidc" -}}
{{- end -}}
{{- $monitoring := .Values.monitoring -}}
{{- if not $control.enabled -}}
{{- if or $control.ingress.enabled $control.gatewayApi.enabled $monitoring.serviceMonitor.enabled -}}
{{- fail "control.enabled is false: a route to the control plane or a ServiceMonitor needs it" -}}
{{- end -}}
{{- end -}}
{{- if and $monitoring.serviceMonitor.enabled (not $monitoring.serviceMonitor.caConfigMap) -}}
{{- fail "monitoring.serviceMonitor.caConfigMap is empty, so Prometheus could not verify who gets its token: name a ConfigMap with the centre's CA certificate, which you can create after the installation" -}}
{{- end -}}
{{- if ($control.loadBalancer | default dict).sourceRanges -}}
{{- if not $control.enabled }}{{ fail "control.enabled is false: control.loadBalancer needs the control plane" }}{{ end -}}
{{- if (.Values.settings.control | default dict).insecure_http -}}
{{- fail "settings.control.insecure_http is set, so control.loadBalancer would carry tokens without TLS: remove one of them" -}}
{{- end -}}
{{- end -}}
{{- if include "server.appliesPipelines" . -}}
{{- if not $control.enabled }}{{ fail "control.enabled is false: pipelines are applied through the control plane" }}{{ end -}}
{{- if (.Values.settings.control | default dict).insecure_http -}}
{{- fail "settings.control.insecure_http is set, but the hook that applies pipelines sends its token only over TLS" -}}
{{- end -}}
{{- else if (.Values.pipelines | default dict).definitions | default dict | values | compact -}}
{{- fail "pipelines.definitions needs an access token: set pipelines.existingSecret; the Secret can be created after the installation" -}}
{{- end -}}
{{- if $control.api.enabled -}}
{{- if not $control.enabled }}{{ fail "control.enabled is false: control.api needs the control plane" }}{{ end -}}
{{- if not .Values.store.existingSecret }}{{ fail "control.api needs PostgreSQL: store.existingSecret is empty" }}{{ end -}}
{{- if and (eq .Values.storage.accessMode "ReadWriteOnce") (not .Values.storage.existingClaim) -}}
{{- fail "control.api needs a volume that all nodes can mount: set storage.accessMode: ReadWriteMany, or storage.existingClaim" -}}
{{- end -}}
{{- $scale := $control.api.autoscaling -}}
{{- if gt (int $scale.minReplicas) (int $scale.maxReplicas) }}{{ fail "control.api.autoscaling.minReplicas is more than maxReplicas" }}{{ end -}}
{{- end -}}
{{- if and $control.ingress.enabled (not $control.ingress.host) }}{{ fail "control.ingress.host is empty: set the dashboard's host name" }}{{ end -}}
{{- if $control.gatewayApi.enabled -}}
{{- if not $control.gatewayApi.host }}{{ fail "control.gatewayApi.host is empty: set the dashboard's host name" }}{{ end -}}
{{- if not $control.gatewayApi.parentRefs }}{{ fail "control.gatewayApi.parentRefs is empty: set the Gateway that the route belongs to" }}{{ end -}}
{{- if not (or $control.gatewayApi.caConfigMap (.Values.settings.control | default dict).insecure_http) -}}
{{- fail "control.gatewayApi.caConfigMap is empty, so the Gateway would forward tokens without TLS: name a ConfigMap with the centre's CA certificate, which you can create after the installation" -}}
{{- end -}}
{{- end -}}
{{- if .Values.gatewayApi.enabled -}}
{{- if not .Values.gatewayApi.host }}{{ fail "gatewayApi.host is empty: set the host name that sites connect to" }}{{ end -}}
{{- if not .Values.gatewayApi.parentRefs }}{{ fail "gatewayApi.parentRefs is empty: set the Gateway that the route belongs to" }}{{ end -}}
{{- end -}}
{{- range $key := list "ingress" "gatewayApi" -}}
{{- $route := index $.Values $key -}}
{{- if and $route.enabled (not (dig "acceptFixedName" true $route)) (not (include "server.isHostListed" (dict "root" $ "route" $route))) -}}
{{- fail (printf "%s.host is %s, which is not in addresses, so no site can use this route: add %s:PORT to addresses" $key $route.host $route.host) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Secret keys that the centre reads from private files: a list of secret, key and file name. */}}
{{- define "server.secrets" -}}
{{- $found := list -}}
{{- with .Values.store }}{{ if .existingSecret }}{{ $found = append $found (dict "secret" .existingSecret "key" .key "file" "store.url") }}{{ end }}{{ end -}}
{{- with .Values.monitoring.tokenSecret }}{{ if .existingSecret }}{{ $found = append $found (dict "secret" .existingSecret "key" .key "file" "metrics.token") }}{{ end }}{{ end -}}
{{- with .Values.control.oidc }}{{ if .caKey }}{{ $found = append $found (dict "secret" .existingSecret "key" .caKey "file" "oidc-ca.pem") }}{{ end }}{{ end -}}
{{- $notify := .Values.notify -}}
{{- range $key := $notify.keys }}{{ $found = append $found (dict "secret" $notify.existingSecret "key" $key "file" (printf "notify-%s" $key)) }}{{ end -}}
{{- toJson $found -}}
{{- end }}

{{/* Init container that copies them with mode 0600, because files mounted from a Secret belong to root. */}}
{{- define "server.copySecrets" -}}
- name: secrets
  image: {{ include "fl.image" (dict "root" . "key" "image" "image" .Values.image) }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  command: [sh, -euc, "umask 077; rm -rf /run/fedfleet/*; cp -L /etc/fedfleet/secrets/* /run/fedfleet/"]
  resources:
    requests: {cpu: 10m, memory: 16Mi}
    limits: {memory: 64Mi}
  securityContext:
    {{- include "fl.security" . | nindent 4 }}
  volumeMounts:
    - name: given-secrets
      mountPath: /etc/fedfleet/secrets
      readOnly: true
    - name: secrets
      mountPath: /run/fedfleet
{{- end }}

{{- define "server.secretVolumes" -}}
- name: secrets
  emptyDir:
    medium: Memory
    sizeLimit: 1Mi
- name: given-secrets
  projected:
    defaultMode: 0440
    sources:
      {{- range include "server.secrets" . | fromJsonArray }}
      - secret:
          name: {{ .secret }}
          items:
            - key: {{ .key }}
              path: {{ .file }}
      {{- end }}
{{- end }}

{{- define "server.oidcSecret" -}}
{{- with .Values.control.oidc }}
{{- if .existingSecret }}
- name: FEDFLEET_OIDC_SECRET
  valueFrom:
    secretKeyRef:
      name: {{ .existingSecret }}
      key: {{ .key }}
{{- end }}
{{- end }}
{{- end }}
