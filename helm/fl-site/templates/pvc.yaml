{{- if and .Values.storage.persistent (not .Values.storage.existingClaim) }}
{{- include "fl.checkClaim" (dict "root" . "name" (printf "%s-home" (include "fl.fullname" .)) "key" "storage" "class" .Values.storage.storageClassName) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "fl.fullname" . }}-home
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "site") | nindent 4 }}
  annotations:
    {{- include "fl.keep" . | nindent 4 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.storage.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.storage.size }}
{{- end }}
