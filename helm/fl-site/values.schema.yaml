# The source of this chart's values. helm/make.py generates values.yaml, values.schema.json and the reference page.
description: Values of the chart fl-site.
required: [site, gateway]
properties:
  nameOverride: {common: nameOverride}
  fullnameOverride: {common: fullnameOverride}
  labels: {common: labels}
  image:
    common: image
    description: Image of link, SuperNode and runner; without torch when tasks run in pods of their own.
    defaults: {repository: localhost/fl-site}
  imagePullSecrets: {common: imagePullSecrets}
  site:
    type: object
    description: The site's id and process settings, which are written to `site.toml`.
    required: [id]
    # Accepted without an effect, because helm upgrade --reuse-values passes it even if nobody has set it.
    patternProperties: {"^route$": {}}
    properties:
      id: {type: string, default: "", maxLength: 63, description: "The site's id at the centre, which must match the join token. Required."}
      dataDir: {type: string, default: "", description: "Without `datasets`: the directory of the dataset `default`; empty: the mount of the first entry of `data`, if any."}
      partitionId: {type: integer, minimum: 0, default: 0, description: "For a site without its own data: its partition of the task's shared dataset, counted from 0."}
      numPartitions: {type: integer, minimum: 1, default: 1, description: "For a site without its own data: the number of partitions of the shared dataset."}
      nodeConfig: {type: object, additionalProperties: {type: [string, number, boolean]}, default: {}, description: "Extra entries for `context.node_config` in Flower apps."}
      rename: {type: object, additionalProperties: {type: [string, object], minLength: 1, properties: {column: {type: string, minLength: 1}, factor: {type: number}}, additionalProperties: false}, default: {}, description: "Maps the run file's column names to the site's, such as `crp: c_reactive` or `glucose: {column: glu, factor: 18.02}`; numbers are multiplied by the factor."}
      valueMap: {type: object, additionalProperties: {type: object, additionalProperties: {type: [string, number, boolean, array]}}, default: {}, description: "The site's own spellings of values, by the run file's column and value, as `sex: {male: M, female: [F, W]}`. Quote `yes` and `no`."}
      missingValues: {type: [array, object], default: [], description: "The site's codes for a missing value: `[-999]` for all columns, or `{chol: [0]}` by column."}
      header: {type: array, items: {type: string}, default: [], description: "The names of all columns, in order, if the site's table has no header row."}
      encoding: {type: string, default: "", description: "The encoding of the site's text tables, such as `cp1250`; unset: UTF-8."}
      totalsRow: {type: string, enum: ["", skip, keep], default: "", description: "What to do with a row that holds the sums of the other rows; unset: as the run file says."}
      threads: {type: [integer, "null"], minimum: 1, default: null, description: "Compute threads per task; unset: the node's cores, within the container's CPU limit."}
      taskSeconds: {type: [number, "null"], exclusiveMinimum: 0, default: null, description: "Time limit of one task, in seconds; unset: 12 hours, as long as Flower keeps a message."}
      taskMemoryMiB: {type: [integer, "null"], minimum: 64, default: null, description: "Memory limit of one task, in MiB; unset ends a task only near its container's limit."}
      standbyAfterSeconds: {type: [number, "null"], minimum: 0, default: null, description: "Time without a run after which the SuperNode, and in mode `warm` the runner with torch, are stopped until the next message; 0 never stops them; unset: 300."}
      publicSeeds: {type: boolean, default: false, description: "Give custom code the random numbers of a simulation. The centre can then compute any noise that the code adds, so this is only for test data."}
      warmApps: {type: integer, minimum: 0, default: 3, description: "Mode `warm`: number of apps that stay imported for their next task."}
      outboxMiB: {type: integer, minimum: 1, default: 4096, description: "Disk space limit for replies that are waiting to be sent, in MiB."}
      appStateMiB: {type: [integer, "null"], minimum: 1, default: null, description: "Disk space limit for the `context.state` and last replies of Flower apps, in MiB; unset: 4096."}
      workMiB: {type: integer, minimum: 0, default: 0, description: "Size limit of one run's work directory, in MiB; 0 refuses the runs that need one. It counts towards `storage.size`, and twice towards `tasks.scratchMiB`."}
      temporaryMiB: {type: [integer, "null"], minimum: 1, default: null, description: "Without task pods, the size limit of the temporary files and caches of one run's custom code, in MiB; unset: half of the free space."}
      codePaths: {type: array, default: [], items: {type: string, pattern: "^/"}, description: "Without task pods, further paths in the container that confined code may read, such as a tool in `/opt`."}
      codeVariables: {type: array, default: [], items: {type: string, minLength: 1}, description: "Without task pods, the names of further environment variables, such as those in `env`, that tasks get."}
      environments: {type: object, default: {}, additionalProperties: {type: string, pattern: "^/"}, description: "The environments that a script may select: name = absolute path of its `python` where tasks run."}
      longestBackoffSeconds: {type: number, minimum: 0.1, maximum: 600, default: 30, description: "Maximum backoff between attempts to connect to the gateway, in seconds."}
      listen: {type: string, default: "0.0.0.0", description: "Listen address for probes and for a console with clients; use `[::]` in an IPv6-only cluster."}
  gateway:
    type: object
    description: How the site connects to the centre. Without `notify`, this is its only connection out of the cluster.
    required: [addresses]
    properties:
      addresses: {type: array, items: {type: string, minLength: 1}, default: [], description: "`host:port` or `[IPv6]:port` of the centre's gateway, tried in this order; port 443 if left out. Required."}
      proxy: {type: string, pattern: "^(http://[^@/]+/?)?$", default: "", description: "HTTP proxy that supports CONNECT, `http://host:port`, also used for enrolment; empty connects directly."}
      proxySecret:
        type: object
        description: Secret with `user:password` for the proxy (Basic authentication), not URL-encoded.
        properties:
          existingSecret: {type: string, default: "", description: "Name of the Secret; empty: no proxy authentication."}
          key: {type: string, default: credentials, description: "Key in the Secret."}
  enrolment:
    type: object
    description: The join token, used once. The Secret can be deleted when the site is ready.
    properties:
      existingSecret: {type: string, default: fl-site-join, description: "Secret with the token. It may be missing when the site has joined."}
      key: {type: string, default: token, description: "Key in the Secret."}
      revision: {type: [string, integer], default: "", description: "Any new value restarts the pod, which then uses a new token in the Secret, such as one from `fl server site rejoin`. Never put the token itself here."}
  identity:
    type: object
    description: Secret in which the site keeps its keys and certificates. Only the site's service account gets permission to write it.
    properties:
      secretName: {type: string, minLength: 1, default: fl-site-identity, description: "Name of the Secret. The chart creates it empty; `helm uninstall` keeps it."}
      create: {type: boolean, default: true, description: "Create the Secret; set `false` if it exists and is managed elsewhere."}
  policy:
    type: object
    description: The site owner's policy. The chart only mounts the file, and changes apply without a restart.
    properties:
      existingConfigMap: {type: string, default: fl-site-policy, description: "ConfigMap with `policy.toml` and, if signed, `policy.toml.sig` and `datasets.toml.sig`. Until it exists, the initial policy applies. A site that loses it refuses all work."}
      initial: {type: string, default: strict, description: "`strict` or `open`: a site that enrols for the first time gets this preset of `fl site policy template`, and keeps it in its identity Secret. It has no effect on an enrolled site, so an upgrade never changes a policy."}
      publicKey: {type: string, pattern: "^([0-9a-fA-F]{64})?$", default: "", description: "The owner's public key, 64 hexadecimal digits; if set, only a policy and datasets signed with it are accepted, and `initial` is ignored."}
      analyses: {type: array, items: {common: analysisKind}, default: [], description: "`analyses.allow` of the initial policy: the kinds of analysis that the site answers. Like `initial`, it has no effect on an enrolled site."}
      serving:
        type: object
        description: The `[serving]` table of the initial policy. Like `initial`, it has no effect on an enrolled site, whose owner opts in through the ConfigMap.
        properties:
          models: {type: array, items: {type: string, minLength: 1}, maxItems: 16, default: [], description: "The models that the site may serve: `alias`, or `project/alias`."}
          keys: {type: array, items: {type: string, pattern: "^[0-9a-f]{64}$"}, default: [], description: "Public keys of the accepted release signers, 64 hexadecimal digits each."}
          shareMetrics: {type: boolean, default: false, description: "Report request counts, latency and the names of drifted inputs to the centre."}
  runner:
    type: object
    description: Where tasks run.
    properties:
      mode: {type: string, enum: [pod, warm], default: pod, description: "`pod`: each task in a pod of the namespace for tasks. `warm`: in processes of the site's own pod, which then needs an image with torch, the GPU and the data, and where only the kernel's confinement keeps task code from the site's keys."}
      allowWithoutRbac: {type: boolean, default: false, description: "Allow a cluster with RBAC disabled, as in a default MicroK8s. Every pod, including task pods, then has full permissions."}
  tasks:
    type: object
    description: The pods that run tasks (mode `pod`); these values are written to `pods.toml`.
    properties:
      namespace:
        type: object
        description: Namespace of the task pods. The site's identity Secret is never in it.
        properties:
          name: {type: string, minLength: 1, maxLength: 63, default: fl-tasks, description: "Name of the namespace; sites in the same cluster need one each."}
          create: {type: boolean, default: true, description: "Create the namespace, with the restricted Pod Security Standard. `helm uninstall` then deletes it, unless the values name a Secret in it. Set `false` for a namespace that exists."}
      image:
        common: image
        description: Image of the task pods, with torch and everything else that apps import. `fl-site-torch` trains on CPUs; NVIDIA GPUs need `fl-site-cuda`, `fl-site-cuda12` (older drivers and GPUs) or `fl-site-jetson`.
        defaults: {repository: localhost/fl-site-torch}
      appImages: {type: object, additionalProperties: {type: string}, default: {}, description: "Images for particular apps or tasks, instead of `image`: `publisher/name`, `task/module:Class` or a SHA-256, mapped to a reference with a tag or digest. They are not pulled in advance."}
      imagePullSecrets: {common: imagePullSecrets, description: "Names of image pull Secrets in the task namespace."}
      prePull: {type: boolean, default: false, description: "Pull the image in advance on every eligible node, with a DaemonSet. Its pods count towards `tasks.quota`: raise `pods` by the number of nodes."}
      idleSeconds: {type: [number, "null"], minimum: 0, default: null, description: "How long a pod waits for the next task of the same app and dataset. With a GPU, a positive value dedicates it to a run, also in mode `warm`; unset: 0. Without a GPU, unset: 60, or until the run ends if the pod keeps its process."}
      startSeconds: {type: number, exclusiveMinimum: 0, default: 600, description: "Maximum time that a task waits for its pod to start, including scheduling and the image pull."}
      waitForRoom: {type: [boolean, "null"], default: null, description: "Whether a pod that then still waits for a GPU, room on a node, a quota or a queue stays pending, and its run waits (`docs/how-to/long-rounds.md`). Otherwise the task fails. Unset: if `startSeconds` is the default."}
      pullSeconds: {type: number, exclusiveMinimum: 0, default: 120, description: "Maximum time for which the image pull may keep failing."}
      retries: {type: integer, minimum: 0, default: 2, description: "Number of retries after a task's pod is evicted or deleted."}
      port: {type: integer, minimum: 1024, maximum: 65535, default: 9443, description: "Port at which task pods reach the runner, over TLS. They test their NetworkPolicy on the next port."}
      resources: {common: resources, description: "Requests and limits of a task. The default memory limit rises to a higher request; `4096Mi` does not.", defaults: {requests: {cpu: "1", memory: 1Gi}, limits: {memory: 4Gi}}}
      autoSize: {type: boolean, default: false, description: "After three rounds of a run, give its pods the CPU and memory requests that `fl site status` recommends. A request never exceeds its limit or, without a limit, its value in `resources.requests`."}
      scratchMiB: {type: integer, minimum: 16, default: 2048, description: "Ephemeral storage for a task's files, in MiB. A task pod holds the model, the update, and two versions of the site state, such as a script's optimiser."}
      sharedMemoryMiB: {type: integer, minimum: 1, default: 256, description: "Size of `/dev/shm` for torch's loader workers, in MiB, also in mode `warm`. Its used part counts towards the pod's memory."}
      labels: {type: object, additionalProperties: {type: string}, default: {}, description: "Extra labels of task pods."}
      annotations: {type: object, additionalProperties: {type: string}, default: {}, description: "Annotations of task pods."}
      env: {common: env}
      nodeSelector: {common: nodeSelector}
      tolerations: {common: tolerations}
      podPatch: {type: object, propertyNames: {enum: [metadata, spec]}, additionalProperties: {type: object}, default: {}, description: "Further `metadata` and `spec` of every task pod, such as `affinity`, `schedulerName` or `runtimeClassName`. The task's container is named `task`. The patch can only add; the site does not start with one that conflicts with its own settings."}
      kueueQueue: {type: string, default: "", description: "Kueue's LocalQueue in which task pods wait; empty uses none."}
      priority:
        type: object
        description: Priority of task pods relative to other pods.
        properties:
          className: {type: string, default: "", description: "An existing PriorityClass; empty uses the one that the chart creates, or the cluster's default."}
          create: {type: boolean, default: false, description: "Create a PriorityClass named after the release."}
          value: {type: integer, maximum: 1000000000, default: -10, description: "Priority value; below 0 is lower than pods without a PriorityClass."}
          preemptionPolicy: {type: string, enum: [Never, PreemptLowerPriority], default: Never, description: "Whether task pods preempt other pods."}
      quota:
        type: object
        description: ResourceQuota for all task pods together.
        properties:
          enabled: {type: boolean, default: true, description: "Create the ResourceQuota."}
          hard: {type: object, additionalProperties: {type: [string, number]}, default: {pods: "4", secrets: "20", requests.cpu: "8", requests.memory: 32Gi, limits.memory: 64Gi}, description: "The quota. With a GPU, `requests.NAME` is added for it. A default that one task pod exceeds grows by that pod's need; to keep it, use another unit, such as `8000m` or `32768Mi`."}
      limitRange:
        type: object
        description: LimitRange with defaults for containers in the task namespace.
        properties:
          enabled: {type: boolean, default: true, description: "Create the LimitRange."}
          defaultRequest: {type: object, additionalProperties: {type: [string, number]}, default: {cpu: 100m, memory: 128Mi}, description: "Default requests."}
          default: {type: object, additionalProperties: {type: [string, number]}, default: {memory: 1Gi}, description: "Default limits."}
          max: {type: object, additionalProperties: {type: [string, number]}, default: {}, description: "Maximum per container."}
  gpu:
    type: object
    description: The GPU of a task. It is held only while a task runs, unless `tasks.idleSeconds` is set.
    properties:
      mode: {type: string, enum: [devicePlugin, dra, none], default: devicePlugin, description: "How GPUs are requested: as a device plugin resource, by dynamic resource allocation (Kubernetes 1.34 and later), or not at all."}
      count: {type: integer, minimum: 0, default: 0, description: "GPUs per task, not per node; 0 trains on CPUs. A run file's task uses more than one only with `dataParallel`."}
      dataParallel: {type: boolean, default: false, description: "Train a run file's task on all of its GPUs, with DistributedDataParallel."}
      resourceName: {type: string, pattern: "^[a-z0-9.-]+/[A-Za-z0-9_.-]+$", default: nvidia.com/gpu, description: "`nvidia.com/gpu`, `amd.com/gpu`, `gpu.intel.com/i915`, a MIG profile such as `nvidia.com/mig-1g.10gb`, or `nvidia.com/gpu.shared` with time-slicing."}
      runtimeClassName: {type: string, default: "", description: "RuntimeClass of task pods, `nvidia` on K3s; empty uses the node's default."}
      groups: {type: array, items: {type: integer, minimum: 1}, default: [], description: "Ids of the groups that own AMD's and Intel's device files: `stat -c %g /dev/dri/render*` at the node. Not needed where its containerd gives devices to the pod's user (K3s: `nonroot-devices`)."}
      seeNodes: {type: boolean, default: true, description: "Mode `devicePlugin`: whether the site may list the cluster's nodes, to report their GPUs and detect missing ones before a round starts. This needs a ClusterRole, which the chart creates only if it also creates `tasks.namespace`."}
      nodeSelector: {common: nodeSelector}
      tolerations: {common: tolerations}
      deviceClassName: {type: string, default: gpu.nvidia.com, description: "Mode `dra`: DeviceClass for the ResourceClaimTemplate that the chart creates."}
      claims: {type: object, additionalProperties: {type: string}, default: {}, description: "Mode `dra`: existing ResourceClaimTemplates by the name of the claim, in place of the chart's own."}
  data:
    type: array
    default: []
    description: The site's data, mounted read-only. Each entry has a name and one source; host directories and NFS exports become PersistentVolumes, because the restricted Pod Security Standard allows neither in a pod.
    items:
      type: object
      required: [name]
      oneOf:
        - {required: [hostPath]}
        - {required: [nfs]}
        - {required: [claimName]}
        - {required: [csi]}
      properties:
        name: {type: string, pattern: "^[a-z0-9]([-a-z0-9]{0,30}[a-z0-9])?$", description: "Name of the entry."}
        mountPath: {type: string, pattern: "^/", description: "Mount path in task pods; unset: `/data/NAME`."}
        readOnly: {type: boolean, const: true, description: "Always `true`: tasks cannot change the site's data."}
        hostPath: {type: string, pattern: "^/", description: "A directory of the node; see `nodeName`."}
        nfs:
          type: object
          description: A directory of an NFS server.
          required: [server, path]
          properties:
            server: {type: string, minLength: 1, description: "Its name or address."}
            path: {type: string, pattern: "^/", description: "The exported directory."}
        claimName: {type: string, minLength: 1, description: "An existing PersistentVolumeClaim in the namespace for tasks (with mode `warm`: the release's)."}
        csi:
          type: object
          description: A volume of a CSI driver, such as a bucket through Mountpoint for S3.
          required: [driver, volumeHandle]
          properties:
            driver: {type: string, minLength: 1, description: "Name of the CSI driver, such as `s3.csi.aws.com`."}
            volumeHandle: {type: string, minLength: 1, description: "The driver's name for the volume."}
            volumeAttributes: {type: object, additionalProperties: {type: string}, description: "Attributes for the driver, such as `bucketName`."}
            nodePublishSecret: {type: string, description: "Secret in the same namespace with which the driver mounts it."}
            mountOptions: {type: array, items: {type: string}, description: "Options of the mount."}
  wheelhouse:
    type: object
    description: A directory of wheels from which an admitted Flower app's missing requirements are installed.
    properties:
      volume: {type: string, default: "", description: "Name of the entry of `data` that contains the wheels; empty installs nothing."}
      subPath: {type: string, default: "", description: "Directory of the wheels within that volume; empty: its root, and the volume is then not the default `site.dataDir`."}
      limitMiB: {type: integer, minimum: 1, default: 1024, description: "Disk space limit for the installed packages, in MiB. They count towards `storage.size` in mode `warm`; a task pod also uses at most half of `tasks.scratchMiB`."}
  datasets:
    type: [array, "null"]
    default: null
    maxItems: 100
    description: "Named datasets, which are written to `datasets.toml`. A task pod mounts only its run's dataset, and an empty list offers no data. Unset: `site.dataDir` is the default dataset, and task pods mount all of `data`."
    items:
      type: object
      required: [name, volume]
      properties:
        name: {type: string, pattern: "^[a-z0-9]([-_a-z0-9]{0,61}[a-z0-9])?$", description: "The name that a run gives in `run.dataset`. A run that names no dataset gets the one called `default`."}
        volume: {type: string, description: "Name of the entry of `data` that holds the dataset."}
        subPath: {type: string, description: "The dataset's directory or file, relative to that volume; unset: the whole volume."}
        secret: {type: string, pattern: "^[a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?$", description: "Mode `pod`: name of a Secret in the task namespace. Only the tasks that were admitted for this dataset get its keys, as files in `/run/secrets/dataset`."}
        description: {type: string, maxLength: 200, description: "One line for researchers. The centre can read it."}
        columns: {type: array, items: {type: string, minLength: 1}, description: "The columns that a run may use, as run files name them; unset: `data.columns` of the policy, or all."}
        idColumn: {type: string, minLength: 1, description: "The column that identifies a person; unset: `data.id_column` of the policy."}
        projects: {type: array, items: {type: string, minLength: 1}, description: "The projects that may use the dataset; unset: all."}
        population: {type: string, pattern: "^[a-z0-9]([-_a-z0-9]{0,61}[a-z0-9])?$", description: "Datasets with the same population share a privacy budget; unset: the site's common budget. Use different populations only if no person is in both."}
        allow: {type: object, description: "The selections that need no approval, with the keys of `allow` in `datasets.toml`."}
        rename: {type: object, description: "The dataset's column names and units, as in `site.rename`."}
        valueMap: {type: object, description: "The dataset's spellings of values, as in `site.valueMap`."}
        missingValues: {type: [array, object], description: "The dataset's codes for a missing value, as in `site.missingValues`."}
        header: {type: array, items: {type: string}, description: "The names of all columns, in order, if the table has no header row."}
        encoding: {type: string, description: "The encoding of the dataset's text tables, as in `site.encoding`."}
        totalsRow: {type: string, enum: [skip, keep], description: "What to do with a row of totals, as in `site.totalsRow`."}
  storage:
    type: object
    description: Storage for the egress log, approvals, privacy ledgers, unsent replies and logs. Keys are stored in the identity Secret.
    properties:
      persistent: {type: boolean, default: true, description: "Use a PersistentVolumeClaim, which `helm uninstall` keeps. Otherwise the egress log, approvals and personalised models are lost with the pod, and the site then refuses work until its owner accepts the loss."}
      abandon: {type: [integer, string], minimum: 0, pattern: "^always$", default: 0, description: "An upgrade that would start the site without its present state is refused, unless this is the upgrade's Helm revision. `always` is for a test site without `persistent`."}
      size: {type: string, default: 8Gi, description: "Size of the claim, or the size limit of the emptyDir."}
      storageClassName: {type: string, default: "", description: "StorageClass; empty uses the cluster's default."}
      existingClaim: {type: string, default: "", description: "An existing PersistentVolumeClaim."}
  serving:
    type: object
    description: Model servers for the releases that the owner's policy allows. They have no keys, no data and no egress.
    properties:
      enabled: {type: boolean, default: false, description: "Create the Deployment, its Service and the model volume. Needs `tls`, and `storage.persistent` or `storage.existingClaim`."}
      image:
        common: image
        description: Image of the model servers, without Flower and torch.
        defaults: {repository: localhost/fl-serving}
      clients:
        type: array
        items: {type: object, minProperties: 1, additionalProperties: true}
        default: []
        description: "NetworkPolicy peers (`namespaceSelector`, `podSelector` or `ipBlock`) that may send requests; empty allows none."
      auth:
        type: object
        description: The bearer tokens that clients must send.
        properties:
          enabled: {type: boolean, default: true, description: "Require the token. Otherwise only `clients` restricts access."}
          existingSecret: {type: string, minLength: 1, default: fl-site-serving, description: "Secret with one token, or with one `NAME: TOKEN` per line. The model servers do not start without it, and follow its changes."}
          key: {type: string, minLength: 1, default: token, description: "Key in the Secret."}
      tls:
        type: object
        description: TLS on the inference port.
        properties:
          existingSecret: {type: string, default: "", description: "Secret of type `kubernetes.io/tls`; required unless `behindProxy` is set. A renewed certificate needs no restart."}
          behindProxy: {type: boolean, default: false, description: "Serve plain HTTP, because a proxy or service mesh provides TLS. Tokens and inputs are unencrypted between it and the model servers."}
      accessLog: {type: boolean, default: false, description: "Write one JSON line per request to the pod's log: client address, token name, model and status, but no inputs."}
      service:
        type: object
        description: The Service for inference requests, `FULLNAME-serving`.
        properties:
          type: {type: string, enum: [ClusterIP, NodePort, LoadBalancer], default: ClusterIP, description: "Type of the Service."}
          port: {type: integer, minimum: 1, maximum: 65535, default: 8080, description: "Port of the Service."}
      storage:
        type: object
        description: The model volume, which the site's pod writes and the model servers mount read-only.
        properties:
          size: {type: string, default: 2Gi, description: "Size of the claim. Allow for four versions of each model."}
          storageClassName: {type: string, default: "", description: "StorageClass; empty uses `storage.storageClassName`."}
          accessMode: {type: string, enum: [ReadWriteOnce, ReadWriteMany], default: ReadWriteOnce, description: "Access mode of the claim, also of an existing one. `ReadWriteOnce` keeps the site's pod and all model servers on one node."}
          existingClaim: {type: string, default: "", description: "An existing PersistentVolumeClaim that holds nothing else."}
      idleUnloadSeconds: {type: integer, minimum: 0, default: 900, description: "Time without requests after which a model is unloaded from memory; 0 never unloads."}
      threads: {type: integer, minimum: 1, default: 1, description: "ONNX Runtime's threads per request."}
      maxBodyMiB: {type: integer, minimum: 1, default: 16, description: "Size limit of a request, in MiB."}
      maxRows: {type: integer, minimum: 1, default: 10000, description: "Maximum number of rows in a request."}
      maxQueue: {type: integer, minimum: 1, default: 64, description: "Requests that may wait in one pod; further ones get status 503."}
      resources: {common: resources, defaults: {requests: {cpu: 250m, memory: 192Mi}, limits: {memory: 1Gi}}}
      podAnnotations: {common: annotations}
      replicas: {type: integer, minimum: 1, default: 1, description: "Number of pods without `autoscaling` and `keda`."}
      autoscaling:
        type: object
        description: A HorizontalPodAutoscaler on CPU usage. Without metrics-server, the number of pods stays at the minimum.
        properties:
          enabled: {type: boolean, default: true, description: "Create the HorizontalPodAutoscaler, unless `keda` is enabled."}
          minReplicas: {type: integer, minimum: 1, default: 1, description: "Minimum number of pods."}
          maxReplicas: {type: integer, minimum: 1, default: 4, description: "Maximum number of pods, also with `keda`."}
          cpuPercent: {type: integer, minimum: 1, default: 80, description: "Target CPU usage, as a percentage of the request."}
      keda:
        type: object
        description: Scale to zero with KEDA and its HTTP add-on, version 0.14 or later. Clients then connect to the add-on's interceptor.
        properties:
          enabled: {type: boolean, default: false, description: "Create an InterceptorRoute and a ScaledObject instead of the HorizontalPodAutoscaler."}
          hosts: {type: array, items: {type: string, minLength: 1}, default: [], description: "Values of the `Host` header that the interceptor routes to the model servers. Required."}
          namespace: {type: string, minLength: 1, default: keda, description: "Namespace of the HTTP add-on. Its pods may reach the inference port."}
          scalerService: {type: string, minLength: 1, default: keda-add-ons-http-external-scaler, description: "Service of the add-on's external scaler."}
          concurrency: {type: integer, minimum: 1, default: 8, description: "Target number of concurrent requests per pod."}
          cooldownSeconds: {type: integer, minimum: 30, default: 900, description: "Time without requests after which the last pod is removed."}
  console:
    type: object
    description: The owner's console, a web application in the site's pod for reviewing and approving studies.
    properties:
      enabled: {type: boolean, default: false, description: "Start the console. Without `clients`, it listens on 127.0.0.1:8600, for `kubectl port-forward`."}
      clients:
        type: array
        items: {type: object, minProperties: 1, additionalProperties: true}
        default: []
        description: "NetworkPolicy peers (`ipBlock`, `namespaceSelector` or `podSelector`) that may connect through a Service. Needs `url` and `tls`."
      url: {type: string, default: "", description: "The address that browsers use, `https://host` with any port. Notifications link to it, and other host names are refused."}
      tls:
        type: object
        description: TLS for `clients`.
        properties:
          existingSecret: {type: string, default: "", description: "Secret of type `kubernetes.io/tls`, for the host in `url`. The site's pod does not start without it."}
      service:
        type: object
        description: The Service for `clients`, `FULLNAME-console`.
        properties:
          type: {type: string, enum: [ClusterIP, NodePort, LoadBalancer], default: ClusterIP, description: "Type of the Service. A node port is open only on the node of the site's pod."}
          port: {type: integer, minimum: 1, maximum: 65535, default: 443, description: "Port of the Service."}
          nodePort: {type: integer, minimum: 0, maximum: 65535, default: 0, description: "Port on the node; 0: Kubernetes chooses one."}
          annotations: {common: annotations, description: "Annotations of the Service, such as those for an internal load balancer."}
      memoryMiB: {type: integer, minimum: 96, default: 256, description: "Added to the memory limit of the site's container, in MiB. Its request grows by 96 MiB."}
  notify:
    type: object
    description: Notifications to the owner. A destination turns them on, and adds 64 MiB to the memory request and limit of the site's container.
    properties:
      about: {type: array, items: {type: string, enum: [study.waits, approval.ends, budget.ends, token.ends, policy.closed]}, default: [], description: "The kinds to send; empty: all."}
      existingSecret: {type: string, minLength: 1, default: fl-site-notify, description: "Secret with the keys that `email` and `webhook` need, if any. The site's pod does not start without them. Restart it after a change."}
      email:
        type: object
        description: E-mail, which needs `to`, `sender` and `server`.
        properties:
          to: {type: array, items: {type: string}, default: [], description: "Recipient addresses."}
          sender: {type: string, default: "", description: "Sender address."}
          server: {type: string, default: "", description: "SMTP server, `host:port`."}
          encryption: {type: string, enum: [starttls, tls, none], default: starttls, description: "`tls` is implicit TLS; `none` allows no `user`."}
          user: {type: string, default: "", description: "SMTP user, whose password is `smtp-password` in the Secret; empty: no authentication."}
          caKey: {type: string, pattern: "^([A-Za-z0-9][A-Za-z0-9._-]*)?$", default: "", description: "Key of the server's CA certificates (PEM) in the Secret; empty: the public CAs."}
          cidrs: {type: array, items: {type: string}, default: [], description: "CIDRs of the server, for the NetworkPolicy; empty: any address, on its port."}
      webhook:
        type: object
        description: A webhook, which needs `url` or `format`.
        properties:
          format: {type: string, enum: ["", json, slack, teams], default: "", description: "Payload; empty: `json`, which is signed with `webhook-secret` in the Secret."}
          url: {type: string, default: "", description: "HTTPS URL for `json`; empty: `webhook-url` in the Secret, as Slack and Teams require."}
          port: {type: integer, minimum: 1, maximum: 65535, default: 443, description: "Port of a URL in the Secret, for the NetworkPolicy."}
          caKey: {type: string, pattern: "^([A-Za-z0-9][A-Za-z0-9._-]*)?$", default: "", description: "Key of the endpoint's CA certificates (PEM) in the Secret; empty: the public CAs."}
          cidrs: {type: array, items: {type: string}, default: [], description: "CIDRs of the endpoint, for the NetworkPolicy; empty: any address, on its port."}
          useProxy: {type: boolean, default: false, description: "Connect through `gateway.proxy`."}
  resources: {common: resources, description: "Resource requests and limits of the site's own pod. During a run with task pods, its working set is 280 to 330 MiB. In mode `warm`, the site's container has `tasks.resources` instead.", defaults: {requests: {cpu: 50m, memory: 384Mi}, limits: {memory: 1Gi}}}
  nodeName: {type: string, maxLength: 63, pattern: "^([A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?)?$", default: "", description: "Pins the site's pod, its task pods and its `hostPath` volumes to the node with this `kubernetes.io/hostname` label, which is usually the node's name. Set it if a cluster with several nodes has the data or the images on only one."}
  nodeSelector: {common: nodeSelector}
  tolerations: {common: tolerations}
  affinity: {common: affinity}
  priorityClassName: {common: priorityClassName}
  podAnnotations: {common: annotations}
  podSecurity: {common: podSecurity}
  tcpBufferMiB: {common: tcpBufferMiB}
  logFormat: {common: logFormat}
  env: {common: env}
  networkPolicy:
    type: object
    description: NetworkPolicies that deny all traffic not explicitly allowed, in both namespaces (if the network plugin enforces them).
    properties:
      enabled: {type: boolean, default: true, description: "Create the NetworkPolicies."}
      required: {type: boolean, default: true, description: "Mode `pod`: refuse custom code in a pod that finds its NetworkPolicy unenforced. Built-in tasks still run, and the site's status has a warning."}
      gatewayCidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "CIDRs of the gateway or proxy, because a NetworkPolicy cannot use host names. The ports come from `gateway`."}
      apiServer:
        type: object
        description: The Kubernetes API server, which the site calls to store its identity and create task pods.
        properties:
          cidrs: {type: array, items: {type: string}, default: ["0.0.0.0/0", "::/0"], description: "CIDRs of the API server; narrow them to block other destinations."}
          ports: {type: array, items: {type: integer}, default: [443, 6443, 16443], description: "Ports of the API server. The defaults cover the Service, K3s and kubeadm, and MicroK8s."}
      dnsPorts: {type: array, items: {type: integer}, default: [53], description: "Ports of DNS, over UDP and TCP."}
      egress: {common: egress}
      taskEgress: {common: egress, description: "Extra egress rules for task pods, which can otherwise connect only to the runner."}
