{{- include "site.validate" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "fl.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "site") | nindent 4 }}
data:
  site.toml: |
    {{- include "site.settings" . | nindent 4 }}
  {{- if include "site.isPod" . }}
  pods.toml: |
    {{- include "site.pods" . | nindent 4 }}
  {{- end }}
  {{- if include "site.hasDatasets" . }}
  datasets.toml: |
    {{- include "site.datasets" . | nindent 4 }}
  {{- end }}
  {{- with include "serving.policy" . }}
  initial-serving.toml: |
    {{- . | nindent 4 }}
  {{- end }}
  {{- with .Values.policy.publicKey }}
  policy.pub: {{ . | quote }}
  {{- end }}
