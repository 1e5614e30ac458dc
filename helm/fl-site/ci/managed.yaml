# A cluster that others manage: a data group, a dataset's Secret, and a patch of the task pods.
site: {id: clinic-5}
gateway: {addresses: ["fl.example.org:8443"]}
podSecurity: {supplementalGroups: [2000, 1000730000]}
data: [{name: tables, claimName: tables}]
datasets:
  - {name: heart, volume: tables, subPath: heart, secret: heart-db}
  - {name: lung, volume: tables, subPath: lung}
tasks:
  podPatch:
    metadata: {labels: {example.org/cost-centre: "17"}}
    spec:
      schedulerName: default-scheduler
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 10, preference: {matchExpressions: [{key: pool, operator: In, values: [training]}]}}
      volumes: [{name: cache, emptyDir: {}}]
      containers:
        - name: task
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          volumeMounts: [{name: cache, mountPath: /cache}]
