# PostgreSQL instead of SQLite; the control plane is reachable only inside the pod.
addresses: ["fl.example.org:8443"]
rosterAuthority: {keyHere: true}
control: {enabled: false}
store: {existingSecret: postgres, key: dsn, cidrs: [10.0.0.5/32], port: 5433}
backup: {enabled: true}
