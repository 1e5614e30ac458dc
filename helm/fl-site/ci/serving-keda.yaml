site: {id: berlin}
gateway: {addresses: ["fl.example.org:443"]}
storage: {persistent: true}
serving:
  enabled: true
  auth: {enabled: false}
  tls: {behindProxy: true}
  storage: {existingClaim: models, accessMode: ReadWriteMany}
  replicas: 2
  autoscaling: {enabled: false}
  keda: {enabled: true, hosts: [models.clinic.example], namespace: scaling, scalerService: http-scaler, concurrency: 4, cooldownSeconds: 60}
