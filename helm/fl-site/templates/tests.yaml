{{- $image := include "fl.image" (dict "root" . "key" "image" "image" .Values.image) }}
# helm test: check that the site is connected and approved.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "fl.fullname" . }}-test-connected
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
  {{- include "site.scheduling" (dict "root" . "runsTasks" false) | nindent 2 }}
  containers:
    - name: test
      image: {{ $image }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command:
        - python
        - -c
        - |
          import os, sys, time, urllib.error, urllib.request
          name = "{{ include "fl.fullname" . }}"
          host = os.environ.get(name.upper().replace("-", "_") + "_SERVICE_HOST", name)
          url, reason = f"http://{host}:8080/readyz", ""
          until = time.monotonic() + 60
          while time.monotonic() < until:
              try:
                  print(urllib.request.urlopen(url, timeout=5).read().decode())
                  sys.exit(0)
              except urllib.error.HTTPError as err:
                  reason = err.read().decode()
              except OSError as err:
                  reason = str(err)
              time.sleep(2)
          sys.exit(f"the site is not connected: {reason}")
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 128Mi}
      securityContext:
        {{- include "fl.security" . | nindent 8 }}
{{- if include "site.isPod" . }}
---
# helm test: check that RBAC is enabled and that the site has exactly the permissions it needs.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "fl.fullname" . }}-test-rights
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 120
  serviceAccountName: {{ include "fl.fullname" . }}
  automountServiceAccountToken: true
  enableServiceLinks: false
  securityContext:
    {{- include "fl.podSecurity" . | nindent 4 }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- include "fl.pullSecrets" . | nindent 4 }}
  {{- end }}
  {{- include "site.scheduling" (dict "root" . "runsTasks" false) | nindent 2 }}
  containers:
    - name: test
      image: {{ $image }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [fl, site, check-cluster, /etc/fedfleet/site/pods.toml]
      env:
        {{- include "fl.environment" . | nindent 8 }}
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {memory: 512Mi}
      securityContext:
        {{- include "fl.security" . | nindent 8 }}
      volumeMounts:
        - name: settings
          mountPath: /etc/fedfleet/site
          readOnly: true
        - name: tmp
          mountPath: /tmp
  volumes:
    - name: settings
      configMap:
        name: {{ include "fl.fullname" . }}
    - name: tmp
      emptyDir:
        sizeLimit: 64Mi
{{- end }}
---
# helm test: have the site run its conformance test. The pod is kept, because its log may have warnings.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "fl.fullname" . }}-test-task
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 480
  automountServiceAccountToken: false
  enableServiceLinks: true
  securityContext:
    {{- include "fl.podSecurity" . | nindent 4 }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- include "fl.pullSecrets" . | nindent 4 }}
  {{- end }}
  # The health port has no TLS, so the token must not leave the node of the site's pod.
  {{- include "site.scheduling" (dict "root" . "runsTasks" (not (include "site.isPod" .)) "beside" (list "site")) | nindent 2 }}
  containers:
    - name: test
      image: {{ $image }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      # Plain Python, because the image may be of a release that has no conformance test.
      command:
        - python
        - -c
        - |
          import http.client, json, os, pathlib, sys, time
          name = "{{ include "fl.fullname" . }}"
          host = os.environ.get(name.upper().replace("-", "_") + "_SERVICE_HOST", name)
          token_file = pathlib.Path("/etc/fedfleet/test/token")
          token = token_file.read_text() if token_file.exists() else "none"
          site = http.client.HTTPConnection(host, 8080, timeout=5)
          until = time.monotonic() + 30
          while site.sock is None:  # the site's NetworkPolicy admits a new pod only after a moment
              try:
                  site.connect()
              except OSError as err:
                  if time.monotonic() > until:
                      sys.exit(f"the site does not answer: {err}; see the log of its pod")
                  time.sleep(1)
          site.sock.settimeout(None)
          site.request("POST", "/conformance", headers={"Authorization": f"Bearer {token}"})
          response = site.getresponse()
          result = json.load(response)
          if response.status != 200:
              sys.exit(result["status"])
          for check in result["checks"]:
              print(check["name"], check["status"].replace("skipped", "not checked"), check["detail"], sep=": ")
              if check["fix"]:
                  print("  fix:", check["fix"])
          sys.exit(0 if result["ok"] else 1)
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 128Mi}
      securityContext:
        {{- include "fl.security" . | nindent 8 }}
      volumeMounts:
        - name: token
          mountPath: /etc/fedfleet/test
          readOnly: true
  volumes:
    - name: token
      secret:
        secretName: {{ .Values.identity.secretName }}
        optional: true
        defaultMode: 0440
        items:
          - key: conformance.token
            path: token
