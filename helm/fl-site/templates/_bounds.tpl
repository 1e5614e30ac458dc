{{/*
The limits and the quota of task pods. A bound that has its default value grows with tasks.resources. Any other bound is
the owner's decision, so it only gets a warning.
*/}}

{{/* A Kubernetes quantity in cores or bytes; 0 if it is missing or invalid. */}}
{{- define "site.quantity" -}}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- mulf (toString . | trimSuffix $unit | float64) (get $units $unit | default 0) -}}
{{- end }}

{{/* Whether a quantity exceeds a bound that is set. Argument: list of both. */}}
{{- define "site.exceeds" -}}
{{- $bound := include "site.quantity" (last .) | float64 -}}
{{- if and (or $bound (eq (toString (last .)) "0")) (gt (include "site.quantity" (first .) | float64) $bound) }}true{{ end -}}
{{- end }}

{{/* Resource limits for running tasks, including the device plugin's GPU resource. */}}
{{- define "site.taskLimits" -}}
{{- $limits := dict -}}
{{- range $name, $amount := .Values.tasks.resources.limits -}}
{{- $_ := set $limits $name (toString $amount) -}}
{{- end -}}
{{- $memory := get (default dict .Values.tasks.resources.requests) "memory" -}}
{{- if and (eq (get $limits "memory") "4Gi") (include "site.exceeds" (list $memory "4Gi")) -}}
{{- $_ := set $limits "memory" (toString $memory) -}}
{{- end -}}
{{- if and (include "site.hasGpu" .) (eq .Values.gpu.mode "devicePlugin") -}}
{{- $_ := set $limits .Values.gpu.resourceName (toString .Values.gpu.count) -}}
{{- end -}}
{{- toJson $limits -}}
{{- end }}

{{/* What one task pod needs of each key of a quota, as JSON. Kubernetes uses the limit for a missing request. */}}
{{- define "site.taskNeeds" -}}
{{- $limits := include "site.taskLimits" . | fromJson -}}
{{- $needs := dict "pods" 1 "secrets" (include "site.taskSecrets" . | fromJsonArray | len | add1) -}}
{{- range $name, $amount := merge dict (default dict .Values.tasks.resources.requests) $limits -}}
{{- $_ := set $needs (printf "requests.%s" $name) $amount -}}
{{- $_ := set $needs $name $amount -}}
{{- end -}}
{{- with .Values.tasks.limitRange -}}
{{- if and .enabled (include "site.isPod" $) }}{{ $limits = merge $limits (default dict .default) (default dict .max) }}{{ end -}}
{{- end -}}
{{- range $name, $amount := $limits }}{{ $_ := set $needs (printf "limits.%s" $name) $amount }}{{ end -}}
{{- range $key, $amount := $needs }}{{ $_ := set $needs $key (toString $amount) }}{{ end -}}
{{- toJson $needs -}}
{{- end }}

{{/* tasks.quota.hard as JSON. A default that one pod exceeds grows by that pod's need, so that small pods still fit. */}}
{{- define "site.quota" -}}
{{- $hard := deepCopy (default dict .Values.tasks.quota.hard) -}}
{{- $needs := include "site.taskNeeds" . | fromJson -}}
{{- range $key, $default := dict "secrets" "20" "requests.cpu" "8" "requests.memory" "32Gi" "limits.memory" "64Gi" -}}
{{- if and (eq (toJson (get $hard $key)) (toJson $default)) (include "site.exceeds" (list (get $needs $key) $default)) -}}
{{- $unit := regexFind "Gi$" $default -}}
{{- $sum := addf (include "site.quantity" (get $needs $key)) (include "site.quantity" $default) -}}
{{- $count := divf $sum (include "site.quantity" (printf "1%s" $unit)) | ceil | int64 -}}
{{- $_ := set $hard $key (printf "%d%s" $count $unit) -}}
{{- end -}}
{{- end -}}
{{- /* fromJson would turn an integer into a float, which prints with an exponent. */ -}}
{{- range $key, $amount := $hard }}{{ $_ := set $hard $key (toString $amount) }}{{ end -}}
{{- toJson $hard -}}
{{- end }}

{{/* One line for each bound that has grown, or that no task pod can meet. */}}
{{- define "site.boundsNotes" -}}
{{- $t := .Values.tasks -}}
{{- $needs := include "site.taskNeeds" . | fromJson -}}
{{- $memory := get (default dict $t.resources.limits) "memory" -}}
{{- if include "site.exceeds" (list (get $needs "limits.memory") $memory) }}
tasks.resources.limits.memory is raised from {{ $memory }} to the request, {{ get $needs "limits.memory" }}.
{{- end }}
{{- range $name, $amount := $t.resources.requests }}
{{- $limit := get $needs (printf "limits.%s" $name) }}
{{- if include "site.exceeds" (list $amount $limit) }}
WARNING: no task can start, because it requests {{ $amount }} of {{ $name }} with a limit of {{ $limit }}: raise tasks.resources.limits.{{ $name }}.
{{- end }}
{{- end }}
{{- if and (include "site.isPod" .) (default dict $t.limitRange).enabled }}
{{- range $name, $max := $t.limitRange.max }}
{{- if include "site.exceeds" (list (get $needs (printf "limits.%s" $name)) $max) }}
WARNING: no task can start, because its limit of {{ $name }} exceeds {{ $max }}: raise tasks.limitRange.max.{{ $name }}.
{{- end }}
{{- end }}
{{- end }}
{{- if and (include "site.isPod" .) (default dict $t.quota).enabled }}
{{- range $key, $bound := include "site.quota" . | fromJson }}
{{- if include "site.exceeds" (list (get $needs $key) $bound) }}
WARNING: no task can start, because it needs {{ get $needs $key }} of {{ $key }} with a quota of {{ $bound }}: raise it in tasks.quota.hard.
{{- else if and (has $key (list "limits.cpu" "limits.memory")) (not (hasKey $needs $key)) }}
WARNING: no task can start, because tasks.quota.hard has {{ $key }}: set tasks.resources.{{ $key }}.
{{- else if include "site.exceeds" (list $bound (get $t.quota.hard $key)) }}
{{ $key }} in tasks.quota.hard is raised from {{ get $t.quota.hard $key }} to {{ $bound }}, so that a task pod fits.
{{- end }}
{{- end }}
{{- end }}
{{- end }}
