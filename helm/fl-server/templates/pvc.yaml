{{- if not .Values.storage.existingClaim }}
{{- include "fl.checkClaim" (dict "root" . "name" (printf "%s-home" (include "fl.fullname" .)) "key" "storage" "class" .Values.storage.storageClassName "mode" .Values.storage.accessMode) }}
# The centre's state: CA, database, journals and models. It is kept when the release is uninstalled.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "fl.fullname" . }}-home
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "server") | nindent 4 }}
  annotations:
    {{- include "fl.keep" . | nindent 4 }}
spec:
  accessModes: [{{ .Values.storage.accessMode }}]
  {{- with .Values.storage.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.storage.size }}
{{- end }}
