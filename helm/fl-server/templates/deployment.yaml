{{- include "fl.checkNames" (dict "root" . "component" "server" "hasClaim" (not .Values.storage.existingClaim)) }}
{{- $hasSecrets := include "server.secrets" . | fromJsonArray }}
{{- $home := include "server.home" . }}
{{- $image := include "fl.image" (dict "root" . "key" "image" "image" .Values.image) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "fl.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "server") | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "fl.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "server") | nindent 4 }}
spec:
  replicas: 1
  revisionHistoryLimit: 5
  # Never run two pods, because there is one SuperLink, one database and one volume.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "fl.selector" (dict "root" . "component" "server") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "fl.labels" (dict "root" . "component" "server") | nindent 8 }}
      annotations:
        checksum/config: {{ include (print $.Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "fl.fullname" . }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        {{- include "fl.podSecurity" . | nindent 8 }}
        {{- with include "fl.tcpBuffers" . }}
        {{- . | nindent 8 }}
        {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- include "fl.pullSecrets" . | nindent 8 }}
      {{- end }}
      {{- include "fl.scheduling" . | nindent 6 }}
      initContainers:
        {{- if $hasSecrets }}
        {{- include "server.copySecrets" . | nindent 8 }}
        {{- end }}
        # Creates or restores the state directory on first start, and writes the configuration on every start.
        - name: prepare
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - fl
            - server
            - prepare
            - --home={{ $home }}
            - --settings=/etc/fedfleet/server/server.toml
            {{- if .Values.rosterAuthority.publicKey }}
            - --roster-authority={{ trim .Values.rosterAuthority.publicKey }}
            {{- else }}
            - --roster-key-here
            {{- end }}
            {{- if .Values.backup.enabled }}
            - --backups=/backup
            - --journals={{ .Values.backup.journals | default "all" }}
            {{- with .Values.backup.restore }}
            - --restore={{ . }}
            {{- end }}
            {{- end }}
          env:
            {{- include "fl.environment" . | nindent 12 }}
          resources:
            {{- include "fl.resources" (dict "resources" .Values.resources) | nindent 12 }}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            - name: settings
              mountPath: /etc/fedfleet/server
              readOnly: true
            {{- if .Values.backup.enabled }}
            - name: backup
              mountPath: /backup
            {{- end }}
            - name: tmp
              mountPath: /tmp
            {{- if $hasSecrets }}
            - name: secrets
              mountPath: /run/fedfleet
              readOnly: true
            {{- end }}
      containers:
        - name: server
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [fl, server, up, --home, {{ $home }}]
          env:
            {{- include "fl.environment" . | nindent 12 }}
            # For commands that an operator runs in this pod.
            - name: FEDFLEET_SERVER_HOME
              value: {{ $home }}
            {{- with (include "server.oidcSecret" . | trim) }}
            {{- . | nindent 12 }}
            {{- end }}
          ports:
            - name: gateway
              containerPort: 8443
              protocol: TCP
            - name: health
              containerPort: 8081
              protocol: TCP
            {{- if .Values.control.enabled }}
            - name: control
              containerPort: 8444
              protocol: TCP
            {{- end }}
          # The gateway serves the probes. The supervisor restarts failed processes, and exits if it cannot.
          startupProbe:
            httpGet:
              path: /live
              port: health
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /live
              port: health
            periodSeconds: 20
            timeoutSeconds: 15
            # The supervisor replaces a single hung process before the whole pod is restarted.
            failureThreshold: 30
          # Readiness also requires SuperLink to respond.
          readinessProbe:
            httpGet:
              path: /ready
              port: health
            periodSeconds: 5
            timeoutSeconds: 10
          resources:
            {{- include "fl.resources" (dict "resources" .Values.resources) | nindent 12 }}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            {{- if .Values.backup.enabled }}
            # Writable, because an erasure replaces the backups that hold the model.
            - name: backup
              mountPath: /backup
            {{- end }}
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
            claimName: {{ default (printf "%s-home" (include "fl.fullname" .)) .Values.storage.existingClaim }}
        {{- if .Values.backup.enabled }}
        # Mounting the claim here binds it at installation, which helm --wait and Argo CD wait for.
        - name: backup
          persistentVolumeClaim:
            claimName: {{ include "server.backupClaim" . }}
        {{- end }}
        - name: settings
          configMap:
            name: {{ include "fl.fullname" . }}
        - name: tmp
          emptyDir:
            sizeLimit: {{ .Values.scratchMiB }}Mi
        {{- if $hasSecrets }}
        {{- include "server.secretVolumes" . | nindent 8 }}
        {{- end }}
