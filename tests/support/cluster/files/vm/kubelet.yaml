# The kubelet's defaults, except for credentials, DNS and the taint.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /etc/kubernetes/ca.crt}}
tlsCertFile: /etc/kubernetes/worker.crt
tlsPrivateKeyFile: /etc/kubernetes/worker.key
clusterDomain: cluster.local
clusterDNS: ["@INNER@"]
resolvConf: /dev/null
registerWithTaints: [{key: emulated, effect: NoSchedule}]
