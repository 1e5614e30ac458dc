{{- include "fl.checkNames" (dict "root" . "component" "site" "hasClaim" (and .Values.storage.persistent (not .Values.storage.existingClaim))) }}
{{- include "site.checkState" . }}
{{- $home := include "site.home" . }}
{{- $isPod := include "site.isPod" . }}
{{- $image := include "fl.image" (dict "root" . "key" "image" "image" .Values.image) }}
{{- $console := include "console.values" . | fromJson }}
{{- $notifyKeys := include "notify.secretKeys" . | fromJsonArray }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "fl.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "site") | nindent 4 }}
spec:
  replicas: 1
  revisionHistoryLimit: 5
  # Never run two pods: a site is one node of the federation, and a full Kubernetes node has no room for a second pod.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "fl.selector" (dict "root" . "component" "site") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "fl.labels" (dict "root" . "component" "site") | nindent 8 }}
        fedfleet.dev/site: {{ .Values.site.id | quote }}
      annotations:
        checksum/config: {{ include (print $.Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- if not (hasKey (default dict .Values.podAnnotations) "kubectl.kubernetes.io/default-container") }}
        kubectl.kubernetes.io/default-container: site
        {{- end }}
        {{- with .Values.enrolment.revision }}
        fedfleet.dev/enrolment-revision: {{ quote . }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "fl.fullname" . }}
      # The site needs the token to store its identity in a Secret and to create task pods.
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        {{- $gpuGroups := and (not $isPod) (include "site.hasGpu" .) .Values.gpu.groups }}
        {{- include "fl.podSecurity" (dict "Values" .Values "extraGroups" $gpuGroups) | nindent 8 }}
        {{- with include "fl.tcpBuffers" . }}
        {{- . | nindent 8 }}
        {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- include "fl.pullSecrets" . | nindent 8 }}
      {{- end }}
      {{- if and (not $isPod) (include "site.hasGpu" .) .Values.gpu.runtimeClassName }}
      runtimeClassName: {{ .Values.gpu.runtimeClassName }}
      {{- end }}
      {{- if include "serving.isEnabled" . }}
      {{- include "serving.scheduling" (dict "root" . "beside" (list "site" "serving")) | nindent 6 }}
      {{- else }}
      {{- include "site.scheduling" (dict "root" . "runsTasks" (not $isPod)) | nindent 6 }}
      {{- end }}
      initContainers:
        {{- if $isPod }}
        # Fails if the site lacks required permissions or if RBAC is disabled.
        - name: check-cluster
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [fl, site, check-cluster, /etc/fedfleet/site/pods.toml]
          env:
            {{- include "fl.environment" . | nindent 12 }}
          resources:
            {{- include "fl.resources" (dict "resources" .Values.resources) | nindent 12 }}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: settings
              mountPath: /etc/fedfleet/site
              readOnly: true
            - name: tmp
              mountPath: /tmp
        {{- end }}
        # Restores the identity from the Secret, or enrols with a new join token. Only this container mounts the token.
        - name: enrol
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -euc
            - |
              umask 077
              mkdir -p {{ $home }}/keys
              [ -f {{ $home }}/policy.toml ] || ln -sfn /etc/fedfleet/policy/policy.toml {{ $home }}/policy.toml
              for file in policy.toml.sig datasets.toml datasets.toml.sig; do
                ln -sfn "/etc/fedfleet/policy/$file" "{{ $home }}/$file"
              done
              {{- if include "site.hasDatasets" . }}
              set -- "$@" --datasets /etc/fedfleet/site/datasets.toml
              {{- end }}
              {{- if include "site.initialPolicy" . }}
              set -- "$@" --initial-policy {{ include "site.initialPolicy" . }}{{ range .Values.policy.analyses }} --initial-analysis {{ . }}{{ end }}
              {{- else if .Values.policy.analyses }}
              {{- fail "policy.analyses extends the initial policy, which a site with policy.publicKey does not get: put [analyses] into the owner's policy.toml" }}
              {{- end }}
              {{- if include "serving.policy" . }}
              set -- "$@" --initial-serving /etc/fedfleet/site/initial-serving.toml
              {{- end }}
              rm -f {{ $home }}/keys/policy.pub
              {{- if .Values.policy.publicKey }}
              cp /etc/fedfleet/site/policy.pub {{ $home }}/keys/policy.pub
              {{- end }}
              {{- if .Values.gateway.proxySecret.existingSecret }}
              rm -f {{ $home }}/keys/proxy
              cp /etc/fedfleet/proxy/credentials {{ $home }}/keys/proxy
              {{- end }}
              {{- if $notifyKeys }}
              # The files of a Secret are readable by the pod's group, so the site would refuse them.
              cp -f /etc/fedfleet/notify/* /run/fedfleet/
              chmod 600 /run/fedfleet/*
              {{- end }}
              exec fl site enrol --secret {{ .Values.identity.secretName }} --home {{ $home }} \
                --token @/etc/fedfleet/join/token --settings /etc/fedfleet/site/site.toml "$@"
          env:
            {{- include "fl.environment" . | nindent 12 }}
            - name: FEDFLEET_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: FEDFLEET_SITE_HOME
              value: {{ $home }}
          resources:
            {{- include "fl.resources" (dict "resources" .Values.resources) | nindent 12 }}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            - name: settings
              mountPath: /etc/fedfleet/site
              readOnly: true
            - name: policy
              mountPath: /etc/fedfleet/policy
              readOnly: true
            - name: join
              mountPath: /etc/fedfleet/join
              readOnly: true
            {{- if .Values.gateway.proxySecret.existingSecret }}
            - name: proxy
              mountPath: /etc/fedfleet/proxy
              readOnly: true
            {{- end }}
            {{- if $notifyKeys }}
            - name: notify
              mountPath: /etc/fedfleet/notify
              readOnly: true
            - name: notify-copy
              mountPath: /run/fedfleet
            {{- end }}
            - name: tmp
              mountPath: /tmp
      containers:
        - name: site
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [fl, site, run, --home, {{ $home }}]
          env:
            {{- include "fl.environment" . | nindent 12 }}
            - name: FEDFLEET_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: FEDFLEET_POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: FEDFLEET_POD_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            - name: FEDFLEET_POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: FEDFLEET_SITE_HOME
              value: {{ $home }}
            {{- if $isPod }}
            - name: FEDFLEET_PROBE_PORT
              value: {{ include "site.probePort" . | quote }}
            {{- else if include "site.hasGpu" . }}
            - name: FEDFLEET_HAS_GPU
              value: "1"
            {{- end }}
          ports:
            - name: health
              containerPort: 8080
              protocol: TCP
            {{- if $isPod }}
            - name: tasks
              containerPort: {{ .Values.tasks.port }}
              protocol: TCP
            - name: probe
              containerPort: {{ include "site.probePort" . }}
              protocol: TCP
            {{- end }}
            {{- if $console.clients }}
            - name: console
              containerPort: {{ include "console.port" . }}
              protocol: TCP
            {{- end }}
          startupProbe:
            httpGet:
              path: /livez
              port: health
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            periodSeconds: 20
            timeoutSeconds: 15
            # The supervisor replaces a single hung process before the whole pod is restarted.
            failureThreshold: 30
          # Ready means that the site is connected to the centre and approved.
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- include "site.resources" . | nindent 12 }}
          securityContext:
            {{- include "fl.security" . | nindent 12 }}
          volumeMounts:
            - name: home
              mountPath: /var/lib/fedfleet
            - name: settings
              mountPath: /etc/fedfleet/site
              readOnly: true
            - name: policy
              mountPath: /etc/fedfleet/policy
              readOnly: true
            - name: tmp
              mountPath: /tmp
            {{- if include "serving.isEnabled" . }}
            - name: models
              mountPath: /models
            {{- end }}
            {{- if $console.clients }}
            - name: console-tls
              mountPath: /etc/fedfleet/console
              readOnly: true
            {{- end }}
            {{- if $notifyKeys }}
            - name: notify-copy
              mountPath: /run/fedfleet
              readOnly: true
            {{- end }}
            {{- if not $isPod }}
            - name: shm
              mountPath: /dev/shm
            {{- range .Values.data }}
            - name: data-{{ .name }}
              mountPath: {{ include "site.mountPath" . }}
              readOnly: true
              {{- if semverCompare ">=1.31-0" $.Capabilities.KubeVersion.Version }}
              # Where the node cannot do this, the site refuses a dataset with a writable mount below it.
              recursiveReadOnly: IfPossible
              {{- end }}
            {{- end }}
            {{- end }}
      volumes:
        - name: home
          {{- if include "site.isPersistent" . }}
          persistentVolumeClaim:
            claimName: {{ include "site.stateClaim" . }}
          {{- else }}
          emptyDir:
            sizeLimit: {{ .Values.storage.size }}
          {{- end }}
        - name: settings
          configMap:
            name: {{ include "fl.fullname" . }}
        {{- if include "serving.isEnabled" . }}
        - name: models
          persistentVolumeClaim:
            claimName: {{ include "serving.claim" . }}
        {{- end }}
        - name: policy
          configMap:
            name: {{ .Values.policy.existingConfigMap }}
            optional: true
        - name: join
          secret:
            secretName: {{ .Values.enrolment.existingSecret }}
            optional: true
            defaultMode: 0440
            items:
              - key: {{ .Values.enrolment.key }}
                path: token
        {{- with .Values.gateway.proxySecret }}
        {{- if .existingSecret }}
        - name: proxy
          secret:
            secretName: {{ .existingSecret }}
            defaultMode: 0440
            items:
              - key: {{ .key }}
                path: credentials
        {{- end }}
        {{- end }}
        {{- if $console.clients }}
        - name: console-tls
          secret:
            secretName: {{ $console.tls.existingSecret }}
            defaultMode: 0440
        {{- end }}
        {{- if $notifyKeys }}
        - name: notify
          secret:
            secretName: {{ (include "notify.values" . | fromJson).existingSecret }}
            defaultMode: 0440
            items:
              {{- range $notifyKeys }}
              - key: {{ quote . }}
                path: {{ quote . }}
              {{- end }}
        - name: notify-copy
          emptyDir:
            medium: Memory
            sizeLimit: 2Mi
        {{- end }}
        - name: tmp
          emptyDir:
            sizeLimit: {{ if $isPod }}1Gi{{ else }}{{ .Values.tasks.scratchMiB }}Mi{{ end }}
        {{- if not $isPod }}
        - name: shm
          emptyDir:
            medium: Memory
            sizeLimit: {{ .Values.tasks.sharedMemoryMiB }}Mi
        {{- range .Values.data }}
        - name: data-{{ .name }}
          persistentVolumeClaim:
            claimName: {{ include "site.claim" (dict "root" $ "entry" .) }}
            readOnly: true
        {{- end }}
        {{- end }}
