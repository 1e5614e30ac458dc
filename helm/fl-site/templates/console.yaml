{{- $console := include "console.values" . | fromJson }}
{{- if $console.clients }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "fl.fullname" . }}-console
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "console") | nindent 4 }}
  {{- with $console.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $console.service.type }}
  # The pod is not ready while the centre is unreachable, but the owner must still be able to revoke a study.
  publishNotReadyAddresses: true
  {{- if ne $console.service.type "ClusterIP" }}
  # Otherwise every client gets a node's address, which the NetworkPolicy cannot refuse.
  externalTrafficPolicy: Local
  {{- end }}
  {{- if eq $console.service.type "LoadBalancer" }}
  {{- $cidrs := list }}
  {{- range $console.clients }}{{ with .ipBlock }}{{ $cidrs = append $cidrs .cidr }}{{ end }}{{ end }}
  {{- if not $cidrs }}
  {{- fail "console.service.type is LoadBalancer, but console.clients has no ipBlock: add the owner's network, or use ClusterIP" }}
  {{- end }}
  loadBalancerSourceRanges: {{ toJson $cidrs }}
  {{- end }}
  selector:
    {{- include "fl.selector" (dict "root" . "component" "site") | nindent 4 }}
  ports:
    - name: https
      port: {{ $console.service.port }}
      targetPort: console
      protocol: TCP
      {{- with $console.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
{{- end }}
