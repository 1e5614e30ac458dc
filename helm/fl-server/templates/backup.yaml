{{- if .Values.backup.enabled }}
{{- $name := include "fl.fullname" . }}
{{- if not .Values.backup.existingClaim }}
{{- $class := include "server.backupClass" . }}
{{- include "fl.checkBackupClaim" (dict "root" . "name" (printf "%s-backup" $name) "home" (default (printf "%s-home" $name) .Values.storage.existingClaim) "class" $class) }}
{{- include "fl.checkClaim" (dict "root" . "name" (printf "%s-backup" $name) "key" "backup" "class" $class) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "backup") | nindent 4 }}
  annotations:
    {{- include "fl.keep" . | nindent 4 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $class }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.backup.size }}
---
{{- end }}
apiVersion: {{ if semverCompare ">=1.21-0" .Capabilities.KubeVersion.Version }}batch/v1{{ else }}batch/v1beta1{{ end }}
kind: CronJob
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "backup") | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 43200
      template:
        metadata:
          labels:
            {{- include "fl.labels" (dict "root" . "component" "backup") | nindent 12 }}
        spec:
          restartPolicy: Never
          serviceAccountName: {{ $name }}
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            {{- include "fl.podSecurity" . | nindent 12 }}
          {{- with .Values.imagePullSecrets }}
          imagePullSecrets:
            {{- include "fl.pullSecrets" . | nindent 12 }}
          {{- end }}
          # Run on the centre's node, because its volume can be mounted on only one node at a time.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      {{- include "fl.selector" (dict "root" . "component" "server") | nindent 22 }}
          {{- with .Values.tolerations }}
          tolerations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- $hasSecrets := include "server.secrets" . | fromJsonArray }}
          {{- if $hasSecrets }}
          initContainers:
            {{- include "server.copySecrets" . | nindent 12 }}
          {{- end }}
          containers:
            - name: backup
              image: {{ include "fl.image" (dict "root" . "key" "image" "image" .Values.image) }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command:
                - sh
                - -euc
                - |
                  umask 077
                  fl server backup "/backup/fedfleet-$(date -u +%Y%m%dT%H%M%SZ).backup" --home {{ include "server.home" . }} --journals {{ .Values.backup.journals | default "all" }} --keep-last {{ int .Values.backup.keep }}
              env:
                {{- include "fl.environment" . | nindent 16 }}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                # A backup reads one event log at a time, as the centre does when it resumes that run.
                limits: {memory: {{ dig "limits" "memory" "4Gi" (.Values.resources | default dict) | default "4Gi" }}}
              securityContext:
                {{- include "fl.security" . | nindent 16 }}
              volumeMounts:
                - name: home
                  mountPath: /var/lib/fedfleet
                - name: backup
                  mountPath: /backup
                - name: tmp
                  mountPath: /tmp
                {{- if $hasSecrets }}
                - name: secrets
                  mountPath: /run/fedfleet
                  readOnly: true
                {{- end }}
          volumes:
            - name: home
              persistentVolumeClaim:
                claimName: {{ default (printf "%s-home" $name) .Values.storage.existingClaim }}
            - name: backup
              persistentVolumeClaim:
                claimName: {{ include "server.backupClaim" . }}
            - name: tmp
              emptyDir:
                sizeLimit: {{ .Values.scratchMiB }}Mi
            {{- if $hasSecrets }}
            {{- include "server.secretVolumes" . | nindent 12 }}
            {{- end }}
{{- end }}
