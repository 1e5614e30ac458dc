{{- include "serving.validate" . }}
{{- if include "serving.isEnabled" . }}
{{- $s := .Values.serving }}
{{- $name := include "serving.name" . }}
{{- $component := dict "root" . "component" "serving" }}
# The model servers. They have no keys, data or service account token, and only read the model volume.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
spec:
  {{- if not (or $s.autoscaling.enabled $s.keda.enabled) }}
  replicas: {{ int $s.replicas }}
  {{- end }}
  revisionHistoryLimit: 5
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      {{- include "fl.selector" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "fl.labels" $component | nindent 8 }}
      {{- with $s.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # After SIGTERM the server accepts requests for 5 s, until no proxy routes to it, and has 20 s to finish them.
      terminationGracePeriodSeconds: 30
      securityContext:
        {{- include "fl.podSecurity" . | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- include "fl.pullSecrets" . | nindent 8 }}
      {{- end }}
      {{- include "serving.scheduling" (dict "root" . "beside" (list "site")) | nindent 6 }}
      containers:
        - name: serving
          image: {{ include "fl.image" (dict "root" . "key" "serving.image" "image" $s.image) }}
          imagePullPolicy: {{ $s.image.pullPolicy }}
          command: [python, -m, fl.serving]
          args:
            - --models=/models
            - {{ printf "--host=%s" (trimAll "[]" .Values.site.listen) | quote }}
            - --port=8080
            - --status-port=8081
            - --drain-s=5
            - --idle-unload-s={{ int $s.idleUnloadSeconds }}
            - --threads={{ int $s.threads }}
            - --max-body-mib={{ int $s.maxBodyMiB }}
            - --max-rows={{ int $s.maxRows }}
            - --max-queue={{ int $s.maxQueue }}
            {{- if $s.accessLog }}
            - --access-log=-
            {{- end }}
            {{- if $s.auth.enabled }}
            - --token-file=/etc/fedfleet/auth/token
            {{- else }}
            - --allow-unauthenticated
            {{- end }}
            {{- if $s.tls.existingSecret }}
            - --tls-cert=/etc/fedfleet/tls/tls.crt
            - --tls-key=/etc/fedfleet/tls/tls.key
            {{- else }}
            - --behind-tls-proxy
            {{- end }}
          env:
            - name: ORT_DISABLE_TELEMETRY
              value: "1"
            {{- with .Values.logFormat }}
            - name: FEDFLEET_LOG_FORMAT
              value: {{ . }}
            {{- end }}
          ports:
            - name: inference
              containerPort: 8080
              protocol: TCP
            - name: status
              containerPort: 8081
              protocol: TCP
          startupProbe:
            httpGet:
              path: /v2/health/live
              port: status
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet:
              path: /v2/health/live
              port: status
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready also without a model, so that an installation does not wait for the first release.
          readinessProbe:
            httpGet:
              path: /v2/health/ready
              port: status
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 5
          resources:
            {{- include "fl.resources" (dict "resources" $s.resources) | nindent 12 }}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: models
              mountPath: /models
              readOnly: true
            {{- if $s.auth.enabled }}
            - name: auth
              mountPath: /etc/fedfleet/auth
              readOnly: true
            {{- end }}
            {{- if $s.tls.existingSecret }}
            - name: tls
              mountPath: /etc/fedfleet/tls
              readOnly: true
            {{- end }}
      volumes:
        - name: models
          persistentVolumeClaim:
            claimName: {{ include "serving.claim" . }}
            readOnly: true
        {{- if $s.auth.enabled }}
        - name: auth
          secret:
            secretName: {{ $s.auth.existingSecret }}
            defaultMode: 0440
            items:
              - key: {{ $s.auth.key }}
                path: token
        {{- end }}
        {{- with $s.tls.existingSecret }}
        - name: tls
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
spec:
  type: {{ $s.service.type }}
  {{- if ne $s.service.type "ClusterIP" }}
  # Preserves the client's address, which serving.clients is matched against.
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    {{- include "fl.selector" $component | nindent 4 }}
  ports:
    - name: {{ if $s.tls.existingSecret }}https{{ else }}http{{ end }}
      port: {{ int $s.service.port }}
      targetPort: inference
      protocol: TCP
---
# Resolves to every model server, so that the site's link can read the status of each.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-status
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "fl.selector" $component | nindent 4 }}
  ports:
    - name: status
      port: 8081
      targetPort: status
      protocol: TCP
{{- if not $s.storage.existingClaim }}
{{- include "fl.checkClaim" (dict "root" . "name" (include "serving.claim" .) "key" "serving.storage" "class" (default .Values.storage.storageClassName $s.storage.storageClassName) "mode" $s.storage.accessMode) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "serving.claim" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
  annotations:
    {{- include "fl.keep" . | nindent 4 }}
spec:
  accessModes: [{{ $s.storage.accessMode }}]
  {{- with default .Values.storage.storageClassName $s.storage.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ $s.storage.size }}
{{- end }}
{{- if $s.keda.enabled }}
---
apiVersion: http.keda.sh/v1beta1
kind: InterceptorRoute
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
spec:
  target:
    service: {{ $name }}
    port: {{ int $s.service.port }}
  rules:
    - hosts: {{ toJson $s.keda.hosts }}
  scalingMetric:
    concurrency:
      targetValue: {{ int $s.keda.concurrency }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
spec:
  scaleTargetRef:
    name: {{ $name }}
  minReplicaCount: 0
  maxReplicaCount: {{ int $s.autoscaling.maxReplicas }}
  advanced:
    # Otherwise disabling KEDA could leave no replica, and a HorizontalPodAutoscaler never scales up from 0.
    restoreToOriginalReplicaCount: true
  cooldownPeriod: {{ int $s.keda.cooldownSeconds }}
  triggers:
    - type: external-push
      metadata:
        scalerAddress: {{ printf "%s.%s:9090" $s.keda.scalerService $s.keda.namespace }}
        interceptorRoute: {{ $name }}
{{- else if $s.autoscaling.enabled }}
---
apiVersion: {{ if semverCompare ">=1.23-0" .Capabilities.KubeVersion.Version }}autoscaling/v2{{ else }}autoscaling/v2beta2{{ end }}
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
  annotations:
    # Helm creates the ScaledObject before it deletes this autoscaler, which KEDA's webhook would refuse.
    validations.keda.sh/hpa-ownership: "false"
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ $name }}
  minReplicas: {{ int $s.autoscaling.minReplicas }}
  maxReplicas: {{ int $s.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: {{ int $s.autoscaling.cpuPercent }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
# No egress rule: a model server cannot open any connection, not even to DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" $component | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "fl.selector" $component | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # site --> status port, which has histograms of the inputs
    - from:
        - podSelector:
            matchLabels:
              {{- include "fl.selector" (dict "root" . "component" "site") | nindent 14 }}
      ports:
        - port: 8081
          protocol: TCP
    {{- /* A rule with an empty list of peers would allow everyone. */}}
    {{- if or $s.clients $s.keda.enabled }}
    # clients --> inference port
    - from:
        {{- with $s.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if $s.keda.enabled }}
        - namespaceSelector:
            {{- include "fl.namespaceSelector" (dict "root" . "namespace" $s.keda.namespace) | nindent 12 }}
        {{- end }}
      ports:
        - port: 8080
          protocol: TCP
    {{- end }}
{{- end }}
{{- end }}
