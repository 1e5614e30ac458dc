# For probes, monitoring and helm test; the centre never calls a site.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "fl.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fl.labels" (dict "root" . "component" "site") | nindent 4 }}
spec:
  type: ClusterIP
  # Lets helm test reach a site that is not approved and report the reason.
  publishNotReadyAddresses: true
  selector:
    {{- include "fl.selector" (dict "root" . "component" "site") | nindent 4 }}
  ports:
    - name: health
      port: 8080
      targetPort: health
      protocol: TCP
