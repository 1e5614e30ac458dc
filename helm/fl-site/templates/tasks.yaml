{{- if include "site.isPod" . }}
{{- $namespace := .Values.tasks.namespace.name }}
{{- $name := include "fl.fullname" . }}
{{- if .Values.tasks.namespace.create }}
---
apiVersion: v1
kind: Namespace
metadata:
  name: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/audit: restricted
    pod-security.kubernetes.io/warn: restricted
  {{- if include "site.taskSecrets" . | fromJsonArray }}
  # The owner's Secrets would be deleted with the namespace.
  annotations:
    {{- include "fl.keep" . | nindent 4 }}
  {{- end }}
{{- end }}
---
# Task pods run as this account without its token. It also owns them, so deleting it deletes them.
{{- /* Helm shows no notes for a subchart or for helm template. */}}
{{- include "site.boundsNotes" . | replace "\n" "\n# " }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "site.tasksAccount" . }}
  namespace: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
automountServiceAccountToken: false
---
# The runner creates, reads and deletes task pods, creates their Secrets, and reads events to diagnose failures.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-runner
  namespace: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, get, list, delete]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  - apiGroups: [""]
    resources: [serviceaccounts]
    resourceNames: [{{ include "site.tasksAccount" . }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-runner
  namespace: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-runner
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
{{- if and (include "site.hasGpu" .) (eq .Values.gpu.mode "devicePlugin") .Values.gpu.seeNodes .Values.tasks.namespace.create }}
---
# GPU counts are read from Nodes, which are cluster-scoped.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-nodes
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-nodes
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Namespace }}-{{ $name }}-nodes
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
{{- end }}
{{- with .Values.tasks.quota }}
{{- if .enabled }}
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "tasks") | nindent 4 }}
spec:
  hard:
    {{- range $what, $amount := include "site.quota" $ | fromJson }}
    {{ $what }}: {{ $amount | toString | quote }}
    {{- end }}
    {{- if and (include "site.hasGpu" $) (eq $.Values.gpu.mode "devicePlugin") }}
    {{- $gpu := printf "requests.%s" $.Values.gpu.resourceName }}
    {{- if not (hasKey .hard $gpu) }}
    {{ $gpu }}: {{ $.Values.gpu.count | toString | quote }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.tasks.limitRange }}
{{- if .enabled }}
---
apiVersion: v1
kind: LimitRange
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "tasks") | nindent 4 }}
spec:
  limits:
    - type: Container
      {{- range $what := list "defaultRequest" "default" "max" }}
      {{- with index $.Values.tasks.limitRange $what }}
      {{ $what }}:
        {{- range $resource, $amount := . }}
        {{ $resource }}: {{ $amount | toString | quote }}
        {{- end }}
      {{- end }}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.tasks.priority }}
{{- if and .create (not .className) }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "site.priorityClass" $ }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "tasks") | nindent 4 }}
value: {{ .value | int }}
preemptionPolicy: {{ .preemptionPolicy }}
globalDefault: false
description: Training tasks of site {{ $.Values.site.id }}.
{{- end }}
{{- end }}
{{- if and (include "site.hasGpu" .) (eq .Values.gpu.mode "dra") (not .Values.gpu.claims) }}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata:
  name: {{ include "site.gpuClaimTemplate" . }}
  namespace: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
spec:
  spec:
    devices:
      requests:
        - name: gpu
          exactly:
            deviceClassName: {{ .Values.gpu.deviceClassName }}
            allocationMode: ExactCount
            count: {{ .Values.gpu.count | int }}
{{- end }}
{{- if .Values.tasks.prePull }}
---
# Pulls the task image on every eligible node and protects it from garbage collection.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-pull
  namespace: {{ $namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "pull") | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "fl.selector" (dict "root" . "component" "pull") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "fl.labels" (dict "root" . "component" "pull") | nindent 8 }}
    spec:
      serviceAccountName: {{ include "site.tasksAccount" . }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1
      securityContext:
        {{- include "fl.podSecurity" . | nindent 8 }}
      {{- with .Values.tasks.imagePullSecrets }}
      imagePullSecrets:
        {{- include "fl.pullSecrets" . | nindent 8 }}
      {{- end }}
      {{- $placed := include "site.placement" (dict "root" . "base" .Values.tasks "runsTasks" true) | fromJson }}
      {{- include "fl.scheduling" (dict "Values" $placed) | nindent 6 }}
      containers:
        - name: pull
          image: {{ include "fl.image" (dict "root" . "key" "tasks.image" "image" .Values.tasks.image) }}
          imagePullPolicy: {{ .Values.tasks.image.pullPolicy }}
          command: [sleep, infinity]
          resources:
            requests: {cpu: 1m, memory: 4Mi}
            limits: {memory: 16Mi}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
{{- end }}
{{- end }}
