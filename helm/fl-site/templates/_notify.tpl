{{/* Notifications to the owner, which the site's container sends. */}}

{{/*
The value notify as JSON, with only the destinations that are set, or {} if there is none. The defaults are repeated
here for helm upgrade --reuse-values.
*/}}
{{- define "notify.values" -}}
{{- $defaults := dict "existingSecret" "fl-site-notify" "email" (dict "encryption" "starttls") "webhook" (dict "port" 443) -}}
{{- $notify := mergeOverwrite $defaults (.Values.notify | default dict) -}}
{{- if not (or $notify.email.to $notify.email.sender $notify.email.server) }}{{ $_ := unset $notify "email" }}{{ end -}}
{{- if or $notify.webhook.url $notify.webhook.format -}}
{{- $_ := set $notify.webhook "format" (default "json" $notify.webhook.format) -}}
{{- else -}}
{{- $_ := unset $notify "webhook" -}}
{{- end -}}
{{- if or $notify.email $notify.webhook }}{{ toJson $notify }}{{ else }}{}{{ end -}}
{{- end }}

{{/* The [notify] table of site.toml, as JSON. Each file in /run/fedfleet is a copy of the Secret's key of that name. */}}
{{- define "notify.settings" -}}
{{- $notify := include "notify.values" . | fromJson -}}
{{- $table := dict -}}
{{- with $notify.about }}{{ $_ := set $table "about" . }}{{ end -}}
{{- with $notify.email -}}
{{- $email := pick . "to" "sender" "server" "encryption" -}}
{{- if .user -}}
{{- $_ := set $email "user" .user -}}
{{- $_ := set $email "password_file" "/run/fedfleet/smtp-password" -}}
{{- end -}}
{{- with .caKey }}{{ $_ := set $email "ca_file" (printf "/run/fedfleet/%s" .) }}{{ end -}}
{{- $_ := set $table "email" $email -}}
{{- end -}}
{{- with $notify.webhook -}}
{{- $webhook := pick . "format" -}}
{{- if .url }}{{ $_ := set $webhook "url" .url }}{{ else }}{{ $_ := set $webhook "url_file" "/run/fedfleet/webhook-url" }}{{ end -}}
{{- if eq .format "json" }}{{ $_ := set $webhook "secret_file" "/run/fedfleet/webhook-secret" }}{{ end -}}
{{- with .caKey }}{{ $_ := set $webhook "ca_file" (printf "/run/fedfleet/%s" .) }}{{ end -}}
{{- $_ := set $table "webhook" $webhook -}}
{{- if .useProxy -}}
{{- $_ := set $table "proxy" $.Values.gateway.proxy -}}
{{- if $.Values.gateway.proxySecret.existingSecret -}}
{{- $_ := set $table "proxy_credentials_file" (printf "%s/keys/proxy" (include "site.home" $)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toJson $table -}}
{{- end }}

{{/* The keys that the Secret must have, as JSON. */}}
{{- define "notify.secretKeys" -}}
{{- $table := include "notify.settings" . | fromJson -}}
{{- $keys := list -}}
{{- range pick $table "email" "webhook" -}}
{{- range $key, $value := . -}}
{{- if hasSuffix "_file" $key }}{{ $keys = append $keys (base $value) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- $keys | uniq | toJson -}}
{{- end }}

{{/* Egress rules of the site's pod. The gateway's rule already covers the proxy. */}}
{{- define "notify.egress" -}}
{{- $notify := include "notify.values" . | fromJson -}}
{{- with $notify.email }}
# site --> mail server
{{ include "fl.egressCidrs" (dict "cidrs" .cidrs "ports" (list (include "notify.port" .server))) }}
{{- end }}
{{- with $notify.webhook }}
{{- if not .useProxy }}
{{- $port := .port }}
{{- with .url }}{{ $port = include "notify.port" (urlParse .).host }}{{ end }}
# site --> webhook
{{ include "fl.egressCidrs" (dict "cidrs" .cidrs "ports" (list $port)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The port of host:port, or that of HTTPS. */}}
{{- define "notify.port" -}}
{{- $port := regexFind ":[0-9]+$" . | trimPrefix ":" | default "443" | atoi -}}
{{- if or (lt $port 1) (gt $port 65535) -}}
{{- fail (printf "notify has the destination %s: use a port from 1 to 65535" .) -}}
{{- end -}}
{{- $port -}}
{{- end }}

{{- define "notify.validate" -}}
{{- $notify := include "notify.values" . | fromJson -}}
{{- with $notify.email -}}
{{- range $key := list "to" "sender" "server" -}}
{{- if not (get $notify.email $key) }}{{ fail (printf "notify.email.%s is empty: set to, sender and server together" $key) }}{{ end -}}
{{- end -}}
{{- range append .to .sender -}}
{{- if not (regexMatch "^[^@\\s<>,;]+@[^@\\s<>,;]+$" .) -}}
{{- fail (printf "notify.email has %q, which is not an e-mail address: use the form dpo@clinic.example" .) -}}
{{- end -}}
{{- end -}}
{{- if not (regexMatch "^[^/@\\s]+:[0-9]+$" .server) -}}
{{- fail (printf "notify.email.server is %q: use host:port, such as smtp.clinic.example:587" .server) -}}
{{- end -}}
{{- if and .user (eq .encryption "none") -}}
{{- fail "notify.email would send a password without encryption: set encryption to starttls or tls, or remove user" -}}
{{- end -}}
{{- end -}}
{{- with $notify.webhook -}}
{{- if and .url (ne .format "json") -}}
{{- fail (printf "notify.webhook.url is set, but a %s URL is a secret: store it as webhook-url in the Secret %s" .format $notify.existingSecret) -}}
{{- end -}}
{{- if and .url (not (regexMatch "^https://[^/@\\s]+(/\\S*)?$" .url)) -}}
{{- fail "notify.webhook.url must use HTTPS, without a user or password: use the form https://alerts.clinic.example/fedfleet" -}}
{{- end -}}
{{- if and .useProxy (not (regexMatch ":[0-9]+/?$" $.Values.gateway.proxy)) -}}
{{- fail "notify.webhook.useProxy needs gateway.proxy: set it to http://host:port" -}}
{{- end -}}
{{- end -}}
{{- end }}
