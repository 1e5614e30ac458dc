# The Service for sites. It exposes only the gateway.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "fl.fullname" . }}-gateway
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "server") | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if and (eq .Values.service.type "LoadBalancer") .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml .Values.service.loadBalancerSourceRanges | nindent 4 }}
  {{- end }}
  selector:
    {{- include "fl.selector" (dict "root" . "component" "server") | nindent 4 }}
  ports:
    - name: gateway
      port: {{ .Values.service.port }}
      targetPort: gateway
      protocol: TCP
      {{- if and .Values.service.nodePort (ne .Values.service.type "ClusterIP") }}
      nodePort: {{ .Values.service.nodePort }}
      {{- end }}
---
# Inside the cluster: for the dashboard's route, monitoring and helm test.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "fl.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "server") | nindent 4 }}
    fedfleet.dev/job: fedfleet
  {{- if and (include "server.hasTransport" .) (not .Values.control.api.enabled) }}
  {{- include "server.backendAnnotations" . | nindent 2 }}
  {{- end }}
spec:
  type: ClusterIP
  # Lets helm test reach a centre that is not ready and report the reason.
  publishNotReadyAddresses: true
  selector:
    {{- include "fl.selector" (dict "root" . "component" "server") | nindent 4 }}
  ports:
    - name: health
      port: 8081
      targetPort: health
      protocol: TCP
    {{- if .Values.control.enabled }}
    - name: control
      port: {{ .Values.control.port }}
      targetPort: control
      protocol: TCP
    {{- end }}
