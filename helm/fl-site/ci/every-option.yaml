# Sets every key to a non-default value, so that every branch renders. The other files cover conflicting options.
nameOverride: site
fullnameOverride: clinic
labels: {team: radiology}
image: {repository: registry.example.org/fl-site, tag: 0.6.0, digest: "sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", pullPolicy: Always}
imagePullSecrets: [registry]
site: {id: clinic-7, publicSeeds: true, workMiB: 256, temporaryMiB: 512, codePaths: [/opt/tools], codeVariables: [LAB_*], environments: {py310: /opt/py310/bin/python}, dataDir: /data/scans/train, partitionId: 1, numPartitions: 3, nodeConfig: {dataset-path: /data/scans, size: 32, rate: 0.5, is-large: true}, rename: {crp: c_reactive, glucose: {column: glu, factor: 18.02}, age: {factor: 12}}, valueMap: {sex: {male: M, female: [F, 2]}}, missingValues: {age: [-999]}, header: [age, sex, c_reactive, glu], encoding: cp1250, totalsRow: skip, threads: 4, taskSeconds: 3600, taskMemoryMiB: 2048, warmApps: 1, outboxMiB: 1024, appStateMiB: 512, longestBackoffSeconds: 60, standbyAfterSeconds: 900, listen: "[::]"}
gateway:
  addresses: ["fl.example.org:8443", "[2001:db8::7]", backup.example.org]
  proxy: http://proxy.clinic.example:3128
  proxySecret: {existingSecret: proxy, key: login}
enrolment: {existingSecret: join, key: invitation, revision: "2"}
identity: {secretName: clinic-identity, create: true}
policy: {existingConfigMap: clinic-policy, publicKey: "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"}
runner: {mode: pod, allowWithoutRbac: true}
tasks:
  namespace: {name: clinic-tasks, create: true}
  image: {repository: registry.example.org/fl-site-cuda, tag: 0.6.0, digest: "", pullPolicy: Never}
  imagePullSecrets: [registry]
  appImages: {acme/segmentation: "registry.example.org/segmentation:1.4"}
  prePull: true
  idleSeconds: 30
  startSeconds: 300
  waitForRoom: true
  pullSeconds: 60
  retries: 1
  port: 9444
  resources: {requests: {cpu: 2, memory: 8Gi}, limits: {cpu: 4, memory: 16Gi}}
  autoSize: true
  scratchMiB: 4096
  sharedMemoryMiB: 2048
  labels: {kind: training}
  annotations: {example.org/note: task}
  env: {OMP_NUM_THREADS: "2"}
  nodeSelector: {pool: training}
  tolerations: [{key: spot, operator: Equal, value: "true", effect: NoExecute, tolerationSeconds: 120}]
  kueueQueue: clinic
  priority: {create: true, value: -5, preemptionPolicy: PreemptLowerPriority}
  quota: {enabled: true, hard: {pods: 2, secrets: 10, requests.cpu: 8}}
  limitRange: {enabled: true, defaultRequest: {cpu: 50m}, default: {memory: 512Mi}, max: {memory: 32Gi}}
gpu:
  mode: devicePlugin
  count: 2
  dataParallel: true
  resourceName: nvidia.com/mig-1g.10gb
  runtimeClassName: nvidia
  groups: [109]
  seeNodes: false
  nodeSelector: {nvidia.com/gpu.present: "true"}
  tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
data:
  - {name: scans, mountPath: /data/scans, readOnly: true, hostPath: /srv/scans}
  - {name: labels, nfs: {server: nas.clinic.example, path: /export/labels}}
  - {name: reports, claimName: reports}
  - name: bucket
    csi: {driver: s3.csi.aws.com, volumeHandle: clinic-bucket, volumeAttributes: {bucketName: clinic}, nodePublishSecret: bucket, mountOptions: [allow-other]}
wheelhouse: {volume: reports, subPath: wheels, limitMiB: 512}
storage: {persistent: true, size: 16Gi, storageClassName: fast}
resources: {requests: {cpu: 100m, memory: 300Mi}, limits: {cpu: 1, memory: 2Gi}}
nodeName: gpu-1
nodeSelector: {pool: system}
tolerations: [{key: system, operator: Exists}]
affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: Exists}]}]}}}
priorityClassName: system-cluster-critical
podAnnotations: {example.org/note: site}
podSecurity: {runAsUser: 1000650000, runAsGroup: 0, fsGroup: 1000650000}
tcpBufferMiB: 64
logFormat: json
env: {TZ: Europe/Berlin}
networkPolicy:
  enabled: true
  required: true
  gatewayCidrs: [203.0.113.7/32]
  apiServer: {cidrs: [10.152.183.1/32], ports: [443]}
  dnsPorts: [53, 5353]
  egress: [{to: [{ipBlock: {cidr: 198.51.100.0/24}}], ports: [{port: 123, protocol: UDP}]}]
  taskEgress: [{to: [{ipBlock: {cidr: 198.51.100.0/24}}], ports: [{port: 5000, protocol: TCP}]}]
