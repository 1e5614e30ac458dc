{{- $name := include "fl.fullname" . }}
{{- $service := ternary (printf "%s-api" $name) $name .Values.control.api.enabled }}
{{- with .Values.control.loadBalancer }}
{{- if .sourceRanges }}
---
# Separate from the gateway's Service, so that sites need no access to the control plane.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-control
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: LoadBalancer
  loadBalancerSourceRanges:
    {{- toYaml .sourceRanges | nindent 4 }}
  allocateLoadBalancerNodePorts: {{ .allocateNodePorts | default false }}
  selector:
    {{- include "fl.selector" (dict "root" $ "component" (ternary "api" "server" $.Values.control.api.enabled)) | nindent 4 }}
  ports:
    - name: control
      port: {{ $.Values.control.port }}
      targetPort: control
      protocol: TCP
{{- end }}
{{- end }}
{{- with .Values.control.ingress }}
{{- if .enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}-control
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
  {{- /* Without router.tls, Traefik would also serve the dashboard over plain HTTP. */}}
  {{- $traefik := ternary (dict "traefik.ingress.kubernetes.io/router.tls" "true") dict (not (empty (include "server.hasTransport" $))) }}
  {{- with merge dict (.annotations | default dict) $traefik (include "server.nginxVerification" $ | fromJson) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls:
    - hosts: [{{ .host }}]
      {{- with .tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ .host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ $service }}
                port:
                  name: control
{{- if include "server.hasTransport" $ }}
---
apiVersion: {{ include "server.traefikVersion" $ | default "traefik.io/v1alpha1" }}
kind: ServersTransport
metadata:
  name: {{ $name }}-control
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
spec:
  # A name in the control plane's certificate.
  serverName: {{ if ($.Values.settings.control | default dict).certificate_file }}{{ .host }}{{ else }}localhost{{ end }}
  {{- with include "server.caSecret" $ }}
  # Its successor rootCAs needs Traefik 3.4.
  rootCAsSecrets: [{{ . }}]
  {{- end }}
  forwardingTimeouts:
    # The control plane closes idle connections after 15 s, and a request sent at that moment would fail.
    idleConnTimeout: 10s
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.control.gatewayApi }}
{{- if .enabled }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}-control
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
spec:
  parentRefs:
    {{- include "server.parentRefs" .parentRefs | nindent 4 }}
  hostnames: [{{ .host }}]
  rules:
    - matches:
        - path:
            type: PathPrefix
            value: /
      backendRefs:
        - group: ""
          kind: Service
          name: {{ $service }}
          port: {{ $.Values.control.port }}
          weight: 1
    {{- with .logStreamTimeout }}
    - matches:
        - path:
            type: Exact
            value: /v1/control/stream-logs
      timeouts:
        request: {{ quote . }}
      backendRefs:
        - group: ""
          kind: Service
          name: {{ $service }}
          port: {{ $.Values.control.port }}
          weight: 1
    {{- end }}
{{- with .caConfigMap }}
---
apiVersion: {{ include "server.gatewayVersion" (dict "root" $ "key" "control.gatewayApi.caConfigMap" "kind" "BackendTLSPolicy" "versions" (list "v1" "v1alpha3") "given" "gateway.networking.k8s.io/v1" "isDefault" true "since" "Gateway API 1.4, or the experimental channel of an earlier one") }}
kind: BackendTLSPolicy
metadata:
  name: {{ $name }}-control
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" $ "component" "server") | nindent 4 }}
spec:
  targetRefs:
    - group: ""
      kind: Service
      name: {{ $service }}
      sectionName: control
  validation:
    # A name in the certificate issued by the centre's CA.
    hostname: localhost
    caCertificateRefs:
      - group: ""
        kind: ConfigMap
        name: {{ . }}
{{- end }}
{{- end }}
{{- end }}
