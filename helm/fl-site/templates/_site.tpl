{{/* Names, configuration files and value validation for the site. */}}

{{- define "site.home" -}}/var/lib/fedfleet/site{{- end }}

{{- define "site.isPod" -}}{{- if eq .Values.runner.mode "pod" }}true{{ end }}{{- end }}

{{/* The runner's port on which task pods test their NetworkPolicy: the next one, unless that is taken or invalid. */}}
{{- define "site.probePort" -}}
{{- $port := int .Values.tasks.port -}}
{{- if has $port (list 8079 65535) }}{{ sub $port 1 }}{{ else }}{{ add1 $port }}{{ end -}}
{{- end }}

{{- define "site.tasksAccount" -}}{{ include "fl.fullname" . }}-tasks{{- end }}

{{- define "site.dataNamespace" -}}
{{- if include "site.isPod" . }}{{ .Values.tasks.namespace.name }}{{ else }}{{ .Release.Namespace }}{{ end -}}
{{- end }}

{{/* Claim name for an entry of data. It includes a hash of the volume's source and node, which are immutable. */}}
{{- define "site.claim" -}}
{{- if .entry.claimName -}}
{{- .entry.claimName -}}
{{- else -}}
{{- $source := omit .entry "name" "mountPath" "readOnly" -}}
{{- if and .entry.hostPath .root.Values.nodeName }}{{ $_ := set $source "node" .root.Values.nodeName }}{{ end -}}
{{- printf "%s-%s-%s" (include "fl.fullname" .root | trunc 22 | trimSuffix "-") .entry.name (toJson $source | sha256sum | trunc 8) -}}
{{- end -}}
{{- end }}

{{/* Names of the PriorityClass and the ResourceClaimTemplate. They include a hash of the fields, which are immutable. */}}
{{- define "site.priorityClass" -}}
{{- $fields := printf "%d %s" (int .Values.tasks.priority.value) .Values.tasks.priority.preemptionPolicy -}}
{{- printf "%s-tasks-%s" (include "fl.fullname" .) (sha256sum $fields | trunc 8) -}}
{{- end }}

{{- define "site.gpuClaimTemplate" -}}
{{- $fields := printf "%d %s" (int .Values.gpu.count) .Values.gpu.deviceClassName -}}
{{- printf "%s-gpu-%s" (include "fl.fullname" .) (sha256sum $fields | trunc 8) -}}
{{- end }}

{{- define "site.mountPath" -}}{{ default (printf "/data/%s" .name) .mountPath }}{{- end }}

{{/*
Node selector and tolerations of a pod, as JSON. Argument: dict root, base (the values with the pod's own nodeSelector
and tolerations), runsTasks. nodeName becomes a selector, because a pod's spec.nodeName bypasses the scheduler, and a
WaitForFirstConsumer claim would then stay Pending.
*/}}
{{- define "site.placement" -}}
{{- $v := .root.Values -}}
{{- $selector := merge dict .base.nodeSelector -}}
{{- $tolerations := .base.tolerations | default list -}}
{{- if and .runsTasks (include "site.hasGpu" .root) -}}
{{- $selector = merge $selector $v.gpu.nodeSelector -}}
{{- $tolerations = concat $tolerations $v.gpu.tolerations -}}
{{- end -}}
{{- with $v.nodeName -}}
{{- $other := get $selector "kubernetes.io/hostname" -}}
{{- if and $other (ne $other .) -}}
{{- fail (printf "nodeName is %s, but a nodeSelector has kubernetes.io/hostname: %s: remove one of them" . $other) -}}
{{- end -}}
{{- $_ := set $selector "kubernetes.io/hostname" . -}}
{{- end -}}
{{- dict "nodeSelector" $selector "tolerations" $tolerations | toJson -}}
{{- end }}

{{/* The value affinity as JSON, restricted to a node with one of some components. Argument: dict root, beside. */}}
{{- define "site.affinityBeside" -}}
{{- $affinity := deepCopy .root.Values.affinity -}}
{{- $labels := dict "app.kubernetes.io/name" (include "fl.name" .root) "app.kubernetes.io/instance" .root.Release.Name -}}
{{- $components := list (dict "key" "app.kubernetes.io/component" "operator" "In" "values" .beside) -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels "matchExpressions" $components) -}}
{{- $pods := default dict $affinity.podAffinity -}}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $_ := set $pods $key (append (default list (get $pods $key)) $term) -}}
{{- $_ := set $affinity "podAffinity" $pods -}}
{{- toJson $affinity -}}
{{- end }}

{{/* Scheduling fields of a pod in the site's namespace. Argument: dict root, runsTasks, and optionally beside. */}}
{{- define "site.scheduling" -}}
{{- $v := .root.Values -}}
{{- $placed := include "site.placement" (dict "root" .root "base" $v "runsTasks" .runsTasks) | fromJson -}}
{{- if .beside }}{{ $_ := set $placed "affinity" (include "site.affinityBeside" . | fromJson) }}{{ end -}}
{{- include "fl.scheduling" (dict "Values" (merge $placed (pick $v "affinity" "priorityClassName"))) -}}
{{- end }}

{{/* Egress ports: the proxy's, or those of all gateway addresses. gRPC dials port 443 if a URL has none. */}}
{{- define "site.gatewayPorts" -}}
{{- $ports := list -}}
{{- if .Values.gateway.proxy -}}
{{- $port := regexFind ":[0-9]+$" (trimSuffix "/" .Values.gateway.proxy) | trimPrefix ":" -}}
{{- $ports = append $ports (int (default "443" $port)) -}}
{{- else -}}
{{- range .Values.gateway.addresses -}}
{{- $ports = append $ports (int (default "443" (regexFind ":[0-9]+$" . | trimPrefix ":"))) -}}
{{- end -}}
{{- end -}}
{{- $ports | uniq | toJson -}}
{{- end }}

{{- define "site.hasGpu" -}}{{- if and (gt (int .Values.gpu.count) 0) (ne .Values.gpu.mode "none") }}true{{ end }}{{- end }}

{{/* Names of the owner's Secrets in the task namespace, as JSON. */}}
{{- define "site.taskSecrets" -}}
{{- $names := .Values.tasks.imagePullSecrets | default list -}}
{{- range .Values.datasets }}{{ $names = append $names .secret }}{{ end -}}
{{- range .Values.data }}{{ $names = append $names (default dict .csi).nodePublishSecret }}{{ end -}}
{{- compact $names | uniq | toJson -}}
{{- end }}

{{/* Resources of the site's container, with the memory of the console and the notifier. */}}
{{- define "site.resources" -}}
{{- $resources := deepCopy .Values.resources -}}
{{- if not (include "site.isPod" .) -}}
{{- $resources = deepCopy .Values.tasks.resources -}}
{{- $_ := set $resources "limits" (include "site.taskLimits" . | fromJson) -}}
{{- end -}}
{{- $consoleMiB := dict "requests" 0 "limits" 0 -}}
{{- with include "console.values" . | fromJson }}{{ $consoleMiB = dict "requests" 96 "limits" .memoryMiB }}{{ end -}}
{{- $notifierMiB := 0 -}}
{{- if include "notify.values" . | fromJson }}{{ $notifierMiB = 64 }}{{ end -}}
{{- range $half, $mib := $consoleMiB -}}
{{- $amounts := get $resources $half | default dict -}}
{{- $extraMiB := add $mib $notifierMiB -}}
{{- if and $extraMiB $amounts.memory -}}
{{- $_ := set $amounts "memory" (printf "%dMi" (add (include "site.mebibytes" $amounts.memory) $extraMiB)) -}}
{{- end -}}
{{- end -}}
{{- include "fl.resources" (dict "resources" $resources) -}}
{{- end }}

{{/* A Kubernetes quantity of memory in MiB, rounded up. */}}
{{- define "site.mebibytes" -}}
{{- $bytes := include "site.quantity" . | float64 -}}
{{- if or (not $bytes) (hasSuffix "m" (toString .)) -}}
{{- fail (printf "resources has the memory %v, to which console and notify cannot add theirs: use a form such as 1536Mi" .) -}}
{{- end -}}
{{- divf $bytes 1048576 | ceil | int64 -}}
{{- end }}

{{- define "site.hasDatasets" -}}{{- if kindIs "slice" .Values.datasets }}true{{ end }}{{- end }}

{{/* The preset that a new site gets; empty if the site accepts only a signed policy. */}}
{{- define "site.initialPolicy" -}}{{- if not .Values.policy.publicKey }}{{ default "strict" .Values.policy.initial }}{{ end }}{{- end }}

{{/*
Whether custom code needs an enforced NetworkPolicy. With --reuse-values, Helm passes a release's own defaults as if the
owner had written them, so false counts only beside this chart's defaults.
*/}}
{{- define "site.requiresIsolation" -}}
{{- $hasOwnDefaults := and (hasKey .Values.storage "abandon") (hasKey (dig "tls" dict (default dict .Values.serving)) "behindProxy") -}}
{{- $isWaived := and (eq (toString .Values.networkPolicy.required) "false") $hasOwnDefaults -}}
{{- if not $isWaived }}true{{ end -}}
{{- end }}

{{/* The [task] table of site.toml or of a dataset, as JSON. Argument: the value site, or an entry of datasets. */}}
{{- define "site.columnMapping" -}}
{{- $task := dict -}}
{{- with .rename }}{{ $_ := set $task "rename" . }}{{ end -}}
{{- with .valueMap }}{{ $_ := set $task "value_map" . }}{{ end -}}
{{- with .missingValues }}{{ $_ := set $task "missing_values" . }}{{ end -}}
{{- with .header }}{{ $_ := set $task "header" . }}{{ end -}}
{{- with .encoding }}{{ $_ := set $task "encoding" . }}{{ end -}}
{{- with .totalsRow }}{{ $_ := set $task "totals_row" . }}{{ end -}}
{{- toJson $task -}}
{{- end }}

{{/* datasets.toml. An empty list of columns or projects is kept, because it allows none. */}}
{{- define "site.datasets" -}}
{{- $mounts := dict -}}
{{- range .Values.data }}{{ $_ := set $mounts .name (include "site.mountPath" .) }}{{ end -}}
{{- $tables := dict -}}
{{- range .Values.datasets -}}
{{- $table := pick . "description" "columns" "projects" "population" "allow" -}}
{{- $_ := set $table "path" (printf "%s/%s" (get $mounts .volume) (default "" .subPath) | clean) -}}
{{- with .idColumn }}{{ $_ := set $table "id_column" . }}{{ end -}}
{{- with include "site.columnMapping" . | fromJson }}{{ $_ := set $table "task" . }}{{ end -}}
{{- $_ := set $tables .name $table -}}
{{- end -}}
{{- toToml (dict "datasets" $tables) | trim -}}
{{- end }}

{{/* site.toml for fl site enrol. Numbers are cast, because Helm parses them as floats. */}}
{{- define "site.settings" -}}
{{- $v := .Values -}}
{{- $toml := dict "id" $v.site.id "gateways" $v.gateway.addresses "proxy" $v.gateway.proxy -}}
{{- $_ := set $toml "partition_id" (int $v.site.partitionId) -}}
{{- $_ := set $toml "num_partitions" (int $v.site.numPartitions) -}}
{{- $_ := set $toml "warm_apps" (int $v.site.warmApps) -}}
{{- $_ := set $toml "outbox_mib" (int $v.site.outboxMiB) -}}
{{- $_ := set $toml "longest_backoff_s" (float64 $v.site.longestBackoffSeconds) -}}
{{- $_ := set $toml "health" (printf "%s:8080" $v.site.listen) -}}
{{- $_ := set $toml "identity_secret" $v.identity.secretName -}}
{{- $config := dict -}}
{{- range $key, $value := $v.site.nodeConfig -}}
{{- if kindIs "float64" $value -}}
{{- if eq $value (floor $value) }}{{ $value = int64 $value }}{{ end -}}
{{- end -}}
{{- $_ := set $config $key $value -}}
{{- end -}}
{{- if $config }}{{ $_ := set $toml "node_config" $config }}{{ end -}}
{{- with include "site.columnMapping" $v.site | fromJson }}{{ $_ := set $toml "task" . }}{{ end -}}
{{- with $v.gpu.dataParallel }}{{ $_ := set $toml "data_parallel" true }}{{ end -}}
{{- if and $v.tasks.idleSeconds (include "site.hasGpu" .) (not (include "site.isPod" .)) }}{{ $_ := set $toml "idle_s" (float64 $v.tasks.idleSeconds) }}{{ end -}}
{{- if not (kindIs "invalid" $v.site.standbyAfterSeconds) }}{{ $_ := set $toml "standby_after_s" (float64 $v.site.standbyAfterSeconds) }}{{ end -}}
{{- with $v.site.publicSeeds }}{{ $_ := set $toml "public_seeds" true }}{{ end -}}
{{- if $v.site.threads }}{{ $_ := set $toml "threads" (int $v.site.threads) }}{{ end -}}
{{- if $v.site.appStateMiB }}{{ $_ := set $toml "app_state_mib" (int $v.site.appStateMiB) }}{{ end -}}
{{- if $v.site.temporaryMiB }}{{ $_ := set $toml "temporary_mib" (int $v.site.temporaryMiB) }}{{ end -}}
{{- if $v.site.codePaths }}{{ $_ := set $toml "code_paths" $v.site.codePaths }}{{ end -}}
{{- if $v.site.codeVariables }}{{ $_ := set $toml "code_variables" $v.site.codeVariables }}{{ end -}}
{{- if $v.site.workMiB }}{{ $_ := set $toml "work_mib" (int $v.site.workMiB) }}{{ end -}}
{{- with $v.site.environments }}{{ $_ := set $toml "environments" . }}{{ end -}}
{{- if $v.site.taskSeconds }}{{ $_ := set $toml "time_s" (float64 $v.site.taskSeconds) }}{{ end -}}
{{- if $v.site.taskMemoryMiB }}{{ $_ := set $toml "memory_mib" (int $v.site.taskMemoryMiB) }}{{ end -}}
{{- $wheelhouse := default dict $v.wheelhouse -}}
{{- $data := list -}}
{{- range $v.data -}}
{{- $hasWheels := eq .name (default "" $wheelhouse.volume) -}}
{{- if $hasWheels -}}
{{- $_ := set $toml "wheelhouse" (printf "%s/%s" (include "site.mountPath" .) $wheelhouse.subPath | clean) -}}
{{- $_ := set $toml "wheelhouse_mib" (int $wheelhouse.limitMiB) -}}
{{- end -}}
{{- if or (not $hasWheels) $wheelhouse.subPath }}{{ $data = append $data . }}{{ end -}}
{{- end -}}
{{- if $v.site.dataDir -}}
{{- $_ := set $toml "data_dir" $v.site.dataDir -}}
{{- else if and $data (not (include "site.hasDatasets" .)) -}}
{{- $_ := set $toml "data_dir" (include "site.mountPath" (first $data)) -}}
{{- end -}}
{{- if $v.gateway.proxySecret.existingSecret -}}
{{- $_ := set $toml "proxy_credentials_file" (printf "%s/keys/proxy" (include "site.home" .)) -}}
{{- end -}}
{{- if include "serving.isEnabled" . }}{{ $_ := set $toml "serving" (include "serving.settings" . | fromJson) }}{{ end -}}
{{- with include "console.settings" . | fromJson }}{{ $_ := set $toml "console" . }}{{ end -}}
{{- with include "notify.settings" . | fromJson }}{{ $_ := set $toml "notify" . }}{{ end -}}
{{- if include "site.isPod" . }}{{ $_ := set $toml "pods" "/etc/fedfleet/site/pods.toml" }}{{ end -}}
{{- toToml $toml | trim -}}
{{- end }}

{{/* pods.toml for the runner. */}}
{{- define "site.pods" -}}
{{- $v := .Values -}}
{{- $t := $v.tasks -}}
{{- $toml := dict "image" (include "fl.image" (dict "root" . "key" "tasks.image" "image" $t.image)) -}}
{{- with $t.appImages }}{{ $_ := set $toml "app_images" . }}{{ end -}}
{{- $_ := set $toml "image_pull_policy" $t.image.pullPolicy -}}
{{- $_ := set $toml "namespace" $t.namespace.name -}}
{{- $_ := set $toml "owner" (include "site.tasksAccount" .) -}}
{{- $_ := set $toml "service_account" (include "site.tasksAccount" .) -}}
{{- $_ := set $toml "port" (int $t.port) -}}
{{- if not (kindIs "invalid" $t.idleSeconds) }}{{ $_ := set $toml "idle_s" (float64 $t.idleSeconds) }}{{ end -}}
{{- $_ := set $toml "start_within_s" (float64 $t.startSeconds) -}}
{{- if not (kindIs "invalid" $t.waitForRoom) }}{{ $_ := set $toml "wait_for_room" $t.waitForRoom }}{{ end -}}
{{- $_ := set $toml "pull_within_s" (float64 $t.pullSeconds) -}}
{{- $_ := set $toml "retries" (int $t.retries) -}}
{{- $_ := set $toml "scratch_mib" (int $t.scratchMiB) -}}
{{- $_ := set $toml "shared_memory_mib" (int $t.sharedMemoryMiB) -}}
{{- $_ := set $toml "image_pull_secrets" $t.imagePullSecrets -}}
{{- $_ := set $toml "queue" $t.kueueQueue -}}
{{- $_ := set $toml "priority_class" (ternary (include "site.priorityClass" .) $t.priority.className (and $t.priority.create (not $t.priority.className))) -}}
{{- $_ := set $toml "allow_without_rbac" $v.runner.allowWithoutRbac -}}
{{- if include "site.hasGpu" . -}}
{{- $_ := set $toml "runtime_class" $v.gpu.runtimeClassName -}}
{{- end -}}
{{- $groups := list -}}
{{- range include "fl.groups" (dict "Values" $v "extraGroups" (and (include "site.hasGpu" .) $v.gpu.groups)) | fromJsonArray -}}
{{- $groups = append $groups (int64 .) -}}
{{- end -}}
{{- with $groups }}{{ $_ := set $toml "groups" . }}{{ end -}}
{{- $ids := include "fl.podIds" . | fromJson -}}
{{- if not $ids }}{{ $_ := set $toml "assigned_ids" true }}{{ end -}}
{{- if $ids -}}
{{- $_ := set $toml "user" (int64 $ids.runAsUser) -}}
{{- $_ := set $toml "group" (int64 $ids.runAsGroup) -}}
{{- $_ := set $toml "fs_group" (int64 $ids.fsGroup) -}}
{{- end -}}
{{- $placed := include "site.placement" (dict "root" . "base" $t "runsTasks" true) | fromJson -}}
{{- with $placed.nodeSelector }}{{ $_ := set $toml "node_selector" . }}{{ end -}}
{{- $cast := list -}}
{{- range $placed.tolerations -}}
{{- $one := omit . "tolerationSeconds" -}}
{{- if hasKey . "tolerationSeconds" }}{{ $_ := set $one "tolerationSeconds" (int .tolerationSeconds) }}{{ end -}}
{{- $cast = append $cast $one -}}
{{- end -}}
{{- with $cast }}{{ $_ := set $toml "tolerations" . }}{{ end -}}
{{- $requests := dict -}}
{{- range $name, $amount := $t.resources.requests }}{{ $_ := set $requests $name (toString $amount) }}{{ end -}}
{{- $_ := set $toml "requests" $requests -}}
{{- $_ := set $toml "require_network_policy" (eq (include "site.requiresIsolation" .) "true") -}}
{{- if $t.autoSize }}{{ $_ := set $toml "auto_size" true }}{{ end -}}
{{- $_ := set $toml "limits" (include "site.taskLimits" . | fromJson) -}}
{{- if and (include "site.hasGpu" .) (eq $v.gpu.mode "dra") -}}
{{- $_ := set $toml "claims" (default (dict "gpu" (include "site.gpuClaimTemplate" .)) $v.gpu.claims) -}}
{{- end -}}
{{- $volumes := list -}}
{{- $mounts := dict -}}
{{- range $v.data -}}
{{- $claim := include "site.claim" (dict "root" $ "entry" .) -}}
{{- $name := printf "data-%s" .name -}}
{{- $volumes = append $volumes (dict "name" $name "persistentVolumeClaim" (dict "claimName" $claim "readOnly" true)) -}}
{{- $_ := set $mounts $name (include "site.mountPath" .) -}}
{{- end -}}
{{- with $volumes }}{{ $_ := set $toml "volumes" . }}{{ end -}}
{{- with $mounts }}{{ $_ := set $toml "mounts" . }}{{ end -}}
{{- with $t.labels }}{{ $_ := set $toml "labels" . }}{{ end -}}
{{- with $t.annotations }}{{ $_ := set $toml "annotations" . }}{{ end -}}
{{- $secrets := dict -}}
{{- range $v.datasets }}{{ if .secret }}{{ $_ := set $secrets .name .secret }}{{ end }}{{ end -}}
{{- with $secrets }}{{ $_ := set $toml "dataset_secrets" . }}{{ end -}}
{{- include "fl.refuseNullItems" (list "tasks.podPatch" $t.podPatch) -}}
{{- with $t.podPatch }}{{ $_ := set $toml "patch" . }}{{ end -}}
{{- $env := merge dict $t.env -}}
{{- with $v.logFormat }}{{ $env = merge $env (dict "FEDFLEET_LOG_FORMAT" .) }}{{ end -}}
{{- with $env }}{{ $_ := set $toml "env" . }}{{ end -}}
{{- toToml $toml | trim -}}
{{- end }}

{{/* Validates the values. Each error names the key, the problem and the fix. */}}
{{- define "site.validate" -}}
{{- include "serving.validate" . -}}
{{- include "console.validate" . -}}
{{- include "notify.validate" . -}}
{{- if not .Values.site.id -}}
{{- fail "site.id is empty: set the id used in fl server site invite ID" -}}
{{- end -}}
{{- if not (regexMatch "^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$" .Values.site.id) -}}
{{- fail (printf "site.id is %q: it must be a valid label value of letters, digits, '.', '-' and '_'" .Values.site.id) -}}
{{- end -}}
{{- if not .Values.gateway.addresses -}}
{{- fail "gateway.addresses is empty: set the address of the centre's gateway, such as [fl.example.org:443]" -}}
{{- end -}}
{{- if and (include "site.isPod" .) (eq .Values.tasks.namespace.name .Release.Namespace) -}}
{{- fail (printf "tasks.namespace.name is %q, the namespace of the site's keys: tasks need a separate namespace" .Release.Namespace) -}}
{{- end -}}
{{- if and (eq .Values.gpu.mode "dra") (include "site.hasGpu" .) -}}
{{- if not (include "site.isPod" .) }}{{ fail "gpu.mode is dra, which needs runner.mode pod" }}{{ end -}}
{{- if semverCompare "<1.34-0" .Capabilities.KubeVersion.Version -}}
{{- fail (printf "gpu.mode is dra, which needs Kubernetes 1.34; this is %s: use gpu.mode devicePlugin" .Capabilities.KubeVersion.Version) -}}
{{- end -}}
{{- end -}}
{{- $names := list -}}
{{- range .Values.data -}}
{{- if has .name $names }}{{ fail (printf "data has two entries named %q" .name) }}{{ end -}}
{{- $names = append $names .name -}}
{{- end -}}
{{- with .Values.wheelhouse -}}
{{- if and .volume (not (has .volume $names)) -}}
{{- fail (printf "wheelhouse.volume is %q, which is not an entry of data: use one of %v" .volume $names) -}}
{{- end -}}
{{- if regexMatch "^/|(^|/)[.][.](/|$)" .subPath -}}
{{- fail (printf "wheelhouse.subPath is %q: it must be relative to the volume, without '..'" .subPath) -}}
{{- end -}}
{{- end -}}
{{- if not (has (default "strict" .Values.policy.initial) (list "strict" "open")) -}}
{{- fail (printf "policy.initial is %q, must be strict or open: add --set policy.initial=strict, which leaves the policy of an enrolled site as it is" .Values.policy.initial) -}}
{{- end -}}
{{- if and .Values.policy.analyses (eq (include "site.initialPolicy" .) "open") -}}
{{- fail "policy.analyses is set, but the open policy allows every analysis: remove it, or set policy.initial to strict" -}}
{{- end -}}
{{- if and .Values.tasks.autoSize (not (include "site.isPod" .)) -}}
{{- fail "tasks.autoSize needs runner.mode pod: in mode warm, tasks run in the site's own pod" -}}
{{- end -}}
{{- if and .Values.tasks.podPatch (not (include "site.isPod" .)) -}}
{{- fail "tasks.podPatch needs runner.mode pod: in mode warm, tasks run in the site's own pod" -}}
{{- end -}}
{{- range $app, $image := .Values.tasks.appImages -}}
{{- if not (include "site.isPod" $) }}{{ fail "tasks.appImages needs runner.mode pod: use wheelhouse in mode warm" }}{{ end -}}
{{- if not (regexMatch "^([0-9a-f]{64}|[^/ ]+/[^/ ]+)$" $app) -}}
{{- fail (printf "tasks.appImages has the key %q: use an app's publisher/name or its SHA-256" $app) -}}
{{- end -}}
{{- if or (hasSuffix ":latest" $image) (not (regexMatch ".:[^/:]+$" $image)) -}}
{{- fail (printf "tasks.appImages.%s is %q, which is not pinned: use a digest or an immutable tag" $app $image) -}}
{{- end -}}
{{- end -}}
{{- $datasets := list -}}
{{- range .Values.datasets -}}
{{- if has .name $datasets }}{{ fail (printf "datasets has two entries named %q" .name) }}{{ end -}}
{{- $datasets = append $datasets .name -}}
{{- if and .secret (not (include "site.isPod" $)) -}}
{{- fail (printf "the secret of dataset %s needs runner.mode pod: in mode warm, the tasks of all datasets could read it" .name) -}}
{{- end -}}
{{- if not (has .volume $names) -}}
{{- fail (printf "the volume of dataset %s is %q, which is not an entry of data: use one of %v" .name .volume $names) -}}
{{- end -}}
{{- if regexMatch "^/|(^|/)[.][.](/|$)" (default "" .subPath) -}}
{{- fail (printf "the subPath of dataset %s is %q: it must be relative to the volume, without '..'" .name .subPath) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.datasets (include "site.columnMapping" .Values.site | fromJson) -}}
{{- fail "site.rename, valueMap, missingValues, header, encoding and totalsRow do not apply to named datasets: move them into the entries of datasets" -}}
{{- end -}}
{{- end }}
