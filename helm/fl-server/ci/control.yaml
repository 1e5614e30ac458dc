# The control plane exposed in the cluster, with backups, Prometheus and Grafana.
addresses: ["fl.example.org:8443"]
rosterAuthority: {keyHere: true}
control:
  enabled: true
  port: 443
  oidc: {existingSecret: oidc, key: secret, caKey: ca.crt, cidrs: [198.51.100.7/32]}
  ingress: {enabled: true, className: nginx, host: control.example.org, tlsSecret: control, caSecret: fl-authority, annotations: {example.org/note: control}}
  gatewayApi: {enabled: true, parentRefs: [{name: edge, namespace: infra, sectionName: https}], host: control.example.org, caConfigMap: fl-authority}
settings:
  oidc: {issuer: "https://idp.example.org:8443", client_id: fedfleet}
  notify:
    - email: {to: [night@example.org], sender: fl@example.org, server: "smtp.example.org:587", user: fl, password_file: /run/fedfleet/notify-smtp}
    - webhook: {url: "https://alerts.example.org/fl", secret_file: /run/fedfleet/notify-webhook}
notify: {existingSecret: outside, keys: [smtp, webhook], cidrs: [198.51.100.0/24]}
monitoring:
  tokenSecret: {existingSecret: metrics, key: bearer}
  serviceMonitor: {enabled: true, interval: 15s, labels: {release: prometheus}, caConfigMap: fl-authority, serverName: control.example.org}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
  grafanaDashboard: {enabled: true, labels: {grafana: "yes"}}
backup: {enabled: true, schedule: "0 1 * * *", keep: 3, journals: unfinished, restore: latest, size: 5Gi, storageClassName: slow}
networkPolicy: {controlFrom: [{namespaceSelector: {matchLabels: {name: ingress}}}]}
