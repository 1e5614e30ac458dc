{{- if .Values.control.api.enabled }}
{{- $name := include "fl.fullname" . }}
{{- $api := .Values.control.api }}
{{- $home := include "server.home" . }}
{{- $image := include "fl.image" (dict "root" . "key" "image" "image" .Values.image) }}
# Extra replicas of the API and dashboard. Any replica can serve any request.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-api
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "api") | nindent 4 }}
spec:
  {{- if not $api.autoscaling.enabled }}
  replicas: {{ $api.replicas }}
  {{- end }}
  revisionHistoryLimit: 5
  # These pods are stateless. Start a new one first, so that the API stays available.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      {{- include "fl.selector" (dict "root" . "component" "api") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "fl.labels" (dict "root" . "component" "api") | nindent 8 }}
      annotations:
        checksum/config: {{ include (print $.Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        {{- include "fl.podSecurity" . | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- include "fl.pullSecrets" . | nindent 8 }}
      {{- end }}
      {{- include "fl.scheduling" . | nindent 6 }}
      {{- if not .Values.affinity }}
      # Prefer to spread the replicas over nodes.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "fl.selector" (dict "root" . "component" "api") | nindent 20 }}
      {{- end }}
      initContainers:
        {{- include "server.copySecrets" . | nindent 8 }}
        # Wait until the centre's pod has created the state directory and written the current configuration.
        - name: wait
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -euc
            - |
              until cmp -s /etc/fedfleet/server/server.toml {{ $home }}/server.toml; do sleep 1; done
              until [ -e {{ $home }}/control/server.crt ] || [ -e {{ $home }}/control.json ]; do sleep 1; done
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            - name: settings
              mountPath: /etc/fedfleet/server
              readOnly: true
      containers:
        - name: api
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - fl
            - server
            - api
            - --home={{ $home }}
            - --control-plane=https://{{ $name }}:{{ .Values.control.port }}
          env:
            {{- include "fl.environment" . | nindent 12 }}
            {{- with (include "server.oidcSecret" . | trim) }}
            {{- . | nindent 12 }}
            {{- end }}
          # Keep serving until the pod has been removed from the Service's endpoints.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          ports:
            - name: control
              containerPort: 8444
              protocol: TCP
          # Only readiness depends on the database, because its outage should not restart the pod.
          startupProbe:
            tcpSocket:
              port: control
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /livez
              port: control
              scheme: HTTPS
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /healthz
              port: control
              scheme: HTTPS
            periodSeconds: 5
            timeoutSeconds: 10
          resources:
            {{- include "fl.resources" (dict "resources" $api.resources) | nindent 12 }}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            - name: tmp
              mountPath: /tmp
            - name: secrets
              mountPath: /run/fedfleet
              readOnly: true
      volumes:
        - name: home
          persistentVolumeClaim:
            claimName: {{ default (printf "%s-home" $name) .Values.storage.existingClaim }}
        - name: settings
          configMap:
            name: {{ $name }}
        - name: tmp
          emptyDir:
            sizeLimit: {{ .Values.scratchMiB }}Mi
        {{- include "server.secretVolumes" . | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-api
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "api") | nindent 4 }}
  {{- if include "server.hasTransport" . }}
  {{- include "server.backendAnnotations" . | nindent 2 }}
  {{- end }}
spec:
  type: ClusterIP
  selector:
    {{- include "fl.selector" (dict "root" . "component" "api") | nindent 4 }}
  ports:
    - name: control
      port: {{ .Values.control.port }}
      targetPort: control
      protocol: TCP
{{- if $api.autoscaling.enabled }}
---
apiVersion: {{ if semverCompare ">=1.23-0" .Capabilities.KubeVersion.Version }}autoscaling/v2{{ else }}autoscaling/v2beta2{{ end }}
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}-api
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "api") | nindent 4 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ $name }}-api
  minReplicas: {{ $api.autoscaling.minReplicas }}
  maxReplicas: {{ $api.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: {{ $api.autoscaling.cpuPercent }}
{{- end }}
{{- if .Values.pdb.enabled }}
---
apiVersion: {{ if semverCompare ">=1.21-0" .Capabilities.KubeVersion.Version }}policy/v1{{ else }}policy/v1beta1{{ end }}
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-api
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "api") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "fl.selector" (dict "root" . "component" "api") | nindent 6 }}
{{- end }}
{{- end }}
