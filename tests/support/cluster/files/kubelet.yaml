apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
# It must exist; cgroup.sh creates it.
cgroupRoot: /@CGROUP@
failSwapOn: false
clusterDomain: cluster.local
# CoreDNS runs on the node.
clusterDNS: ["@INNER@"]
resolvConf: /dev/null
oomScoreAdj: 0
authentication: {anonymous: {enabled: false}, webhook: {enabled: true}, x509: {clientCAFile: "@STATE@/pki/ca.crt"}}
authorization: {mode: Webhook}
tlsCertFile: "@STATE@/pki/kubelet.crt"
tlsPrivateKeyFile: "@STATE@/pki/kubelet.key"
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: "1%", memory.available: "50Mi"}
# A Secret that a pod mounts is looked up when it is needed, and not a minute later.
configMapAndSecretChangeDetectionStrategy: Watch
volumePluginDir: "@STATE@/kubelet/plugins"
protectKernelDefaults: false
# A volume that is too full is found within seconds, and not a minute or two later.
volumeStatsAggPeriod: 5s
maxPods: 60
