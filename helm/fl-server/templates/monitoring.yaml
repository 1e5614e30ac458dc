{{- $name := include "fl.fullname" . }}
{{- $monitoring := .Values.monitoring }}
{{- with $monitoring.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alerts look for job="fedfleet".
  jobLabel: fedfleet.dev/job
  selector:
    matchLabels:
      {{- include "fl.selector" (dict "root" $ "component" "server") | nindent 6 }}
      fedfleet.dev/job: fedfleet
  endpoints:
    - port: control
      scheme: https
      path: /metrics
      interval: {{ .interval }}
      tlsConfig:
        serverName: {{ .serverName | default "localhost" | quote }}
        ca:
          configMap:
            name: {{ .caConfigMap }}
            key: ca.crt
      {{- with $monitoring.tokenSecret }}
      {{- if .existingSecret }}
      authorization:
        type: Bearer
        credentials:
          name: {{ .existingSecret }}
          key: {{ .key }}
      {{- end }}
      {{- end }}
{{- end }}
{{- end }}
{{- with $monitoring.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $.Files.Get "monitoring/alerts.yaml" | nindent 2 }}
{{- end }}
{{- end }}
{{- with $monitoring.grafanaDashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-grafana
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  fedfleet.json: |
    {{- $.Files.Get "monitoring/grafana.json" | nindent 4 }}
{{- end }}
{{- end }}
