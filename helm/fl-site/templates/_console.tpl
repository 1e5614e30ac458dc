{{/* The owner's console, which runs in the site's container. */}}

{{- define "console.port" -}}8600{{- end }}

{{/* The value console as JSON, or {} if it is off. The defaults are repeated here for helm upgrade --reuse-values. */}}
{{- define "console.values" -}}
{{- $defaults := dict "url" "" "tls" dict "memoryMiB" 256 "service" (dict "type" "ClusterIP" "port" 443) -}}
{{- $console := mergeOverwrite $defaults (.Values.console | default dict) -}}
{{- if $console.enabled }}{{ toJson $console }}{{ else }}{}{{ end -}}
{{- end }}

{{/* The [console] table of site.toml, as JSON. */}}
{{- define "console.settings" -}}
{{- $table := dict -}}
{{- with include "console.values" . | fromJson -}}
{{- $host := ternary "127.0.0.1" $.Values.site.listen (empty .clients) -}}
{{- $table = dict "enabled" true "address" (printf "%s:%s" $host (include "console.port" $)) -}}
{{- with .url }}{{ $_ := set $table "url" . }}{{ end -}}
{{- if .tls.existingSecret -}}
{{- $_ := set $table "tls_cert" "/etc/fedfleet/console/tls.crt" -}}
{{- $_ := set $table "tls_key" "/etc/fedfleet/console/tls.key" -}}
{{- end -}}
{{- end -}}
{{- toJson $table -}}
{{- end }}

{{- define "console.validate" -}}
{{- with include "console.values" . | fromJson -}}
{{- $port := include "console.port" $ -}}
{{- if and (include "site.isPod" $) (has $port (list (toString $.Values.tasks.port) (include "site.probePort" $))) -}}
{{- fail (printf "tasks.port is %v, but that port or the next is the console's, %s: choose another" $.Values.tasks.port $port) -}}
{{- end -}}
{{- if and .service.nodePort (eq .service.type "ClusterIP") -}}
{{- fail "console.service.nodePort is set for a ClusterIP Service: set it to 0, or console.service.type to NodePort or LoadBalancer" -}}
{{- end -}}
{{- if .clients -}}
{{- include "console.validateClients" $ -}}
{{- else if or .url .tls.existingSecret (ne .service.type "ClusterIP") -}}
{{- fail "console.clients is empty, so only kubectl port-forward reaches the console: name the clients, such as [{ipBlock: {cidr: 192.0.2.0/24}}], or remove console.url, tls and service" -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "console.validateClients" -}}
{{- $console := include "console.values" . | fromJson -}}
{{- if not $console.tls.existingSecret -}}
{{- fail "console.clients needs TLS: set console.tls.existingSecret to a Secret of type kubernetes.io/tls" -}}
{{- end -}}
{{- if not (regexMatch "^https://[^/@?#\\s]+/?$" $console.url) -}}
{{- fail (printf "console.url is %q: set the HTTPS address that browsers use, without a path, such as https://console.clinic.example" $console.url) -}}
{{- end -}}
{{- if not .Values.networkPolicy.enabled -}}
{{- fail "console.clients has no effect without networkPolicy.enabled, so task pods could reach the console: enable it, or use kubectl port-forward" -}}
{{- end -}}
{{- range $index, $peer := $console.clients -}}
{{- $selectors := concat (values (.namespaceSelector | default dict)) (values (.podSelector | default dict)) | compact -}}
{{- $cidr := dig "ipBlock" "cidr" "" $peer -}}
{{- if or (hasSuffix "/0" $cidr) (not (or $cidr $selectors)) -}}
{{- fail (printf "console.clients[%d] is %s, which names nobody in particular: give the owner's network as an ipBlock, or a proxy's labels" $index (toJson $peer)) -}}
{{- end -}}
{{- end -}}
{{- if include "site.isPod" . }}{{ include "console.validateTaskEgress" . }}{{ end -}}
{{- end }}

{{/* A client's CIDR may cover the pod network, which a chart cannot see. Then only their egress rules stop task pods. */}}
{{- define "console.validateTaskEgress" -}}
{{- $port := int (include "console.port" .) -}}
{{- range $index, $rule := .Values.networkPolicy.taskEgress -}}
{{- range $rule.ports | default (list dict) -}}
{{- $isInRange := and (le (int .port) $port) (ge (int (default .port .endPort)) $port) -}}
{{- $matches := or (not .port) (eq (toString .port) "console") $isInRange -}}
{{- if and $matches (eq (default "TCP" .protocol) "TCP") -}}
{{- fail (printf "networkPolicy.taskEgress[%d] includes the console's port: list the ports that tasks need, without %d" $index $port) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
