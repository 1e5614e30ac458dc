# helm test: check that the gateway and SuperLink respond.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "fl.fullname" . }}-test-ready
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 120
  automountServiceAccountToken: false
  # Provides the Service's address in the environment, because the cluster may have no DNS.
  enableServiceLinks: true
  securityContext:
    {{- include "fl.podSecurity" . | nindent 4 }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- include "fl.pullSecrets" . | nindent 4 }}
  {{- end }}
  {{- include "fl.scheduling" . | nindent 2 }}
  containers:
    - name: test
      image: {{ include "fl.image" (dict "root" . "key" "image" "image" .Values.image) }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command:
        - python
        - -c
        - |
          import os, sys, time, urllib.error, urllib.request
          name = "{{ include "fl.fullname" . }}"
          host = os.environ.get(name.upper().replace("-", "_") + "_SERVICE_HOST", name)
          url, reason = f"http://{host}:8081/ready", ""
          until = time.monotonic() + 60
          while time.monotonic() < until:
              try:
                  print(urllib.request.urlopen(url, timeout=10).read().decode())
                  sys.exit(0)
              except urllib.error.HTTPError as err:
                  reason = err.read().decode()
              except OSError as err:
                  reason = str(err)
              time.sleep(2)
          sys.exit(f"the centre is not ready: {reason}")
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 128Mi}
      securityContext:
        {{- include "fl.security" . | nindent 8 }}
