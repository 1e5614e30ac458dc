{{- if .Values.networkPolicy.enabled }}
{{- $name := include "fl.fullname" . }}
{{- $policy := .Values.networkPolicy }}
{{- $isPod := include "site.isPod" . }}
# Default deny for all pods of this release. The following policies allow specific traffic.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-deny
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "site") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ include "fl.name" . }}
      app.kubernetes.io/instance: {{ .Release.Name }}
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "site") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "fl.selector" (dict "root" . "component" "site") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # helm test --> site
    - from:
        - podSelector:
            matchLabels:
              {{- include "fl.selector" (dict "root" . "component" "test") | nindent 14 }}
      ports:
        - port: 8080
          protocol: TCP
    {{- if $isPod }}
    # task pods --> runner
    - from:
        - namespaceSelector:
            {{- include "fl.namespaceSelector" (dict "root" . "namespace" .Values.tasks.namespace.name) | nindent 12 }}
          podSelector:
            matchLabels:
              app.kubernetes.io/component: task
              fedfleet.dev/site: {{ .Values.site.id | quote }}
      ports:
        - port: {{ .Values.tasks.port }}
          protocol: TCP
        # Only the task pods' egress rule denies this port, so a connection shows that the rule is not enforced.
        - port: {{ include "site.probePort" . }}
          protocol: TCP
    {{- end }}
    {{- with (include "console.values" . | fromJson).clients }}
    # owner --> console. If these peers include task pods or model servers, their own egress rules stop them.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: {{ include "console.port" $ }}
          protocol: TCP
    {{- end }}
  egress:
    {{- include "fl.egressDns" $policy.dnsPorts | nindent 4 }}
    # site --> gateway, or proxy
    {{- include "fl.egressCidrs" (dict "cidrs" $policy.gatewayCidrs "ports" (include "site.gatewayPorts" . | fromJsonArray)) | nindent 4 }}
    # site --> API server: identity Secret and task pods
    {{- include "fl.egressCidrs" $policy.apiServer | nindent 4 }}
    {{- if include "serving.isEnabled" . }}
    # site --> status port of the model servers
    - to:
        - podSelector:
            matchLabels:
              {{- include "fl.selector" (dict "root" . "component" "serving") | nindent 14 }}
      ports:
        - port: 8081
          protocol: TCP
    {{- end }}
    {{- with include "notify.egress" . | trim }}
    {{- . | nindent 4 }}
    {{- end }}
    {{- with $policy.egress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "test") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "fl.selector" (dict "root" . "component" "test") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    {{- include "fl.egressDns" $policy.dnsPorts | nindent 4 }}
    # helm test --> site
    - to:
        - podSelector:
            matchLabels:
              {{- include "fl.selector" (dict "root" . "component" "site") | nindent 14 }}
      ports:
        - port: 8080
          protocol: TCP
    # helm test --> API server: check the site's permissions
    {{- include "fl.egressCidrs" $policy.apiServer | nindent 4 }}
{{- if $isPod }}
---
# Default deny for the task namespace. The following policy allows specific traffic.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-deny
  namespace: {{ .Values.tasks.namespace.name }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-tasks
  namespace: {{ .Values.tasks.namespace.name }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "tasks") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/component: task
      fedfleet.dev/site: {{ .Values.site.id | quote }}
  policyTypes: [Ingress, Egress]
  egress:
    # task pods --> runner, by its address: no DNS
    - to:
        - namespaceSelector:
            {{- include "fl.namespaceSelector" (dict "root" . "namespace" .Release.Namespace) | nindent 12 }}
          podSelector:
            matchLabels:
              {{- include "fl.selector" (dict "root" . "component" "site") | nindent 14 }}
      ports:
        - port: {{ .Values.tasks.port }}
          protocol: TCP
    {{- with $policy.taskEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
