apiVersion: v2
name: fl-server
description: The centre of a fedfleet federation - SuperLink, its executor, the gateway and the control plane in one pod
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.20.0-0"
keywords: [federated learning, Flower, aggregation]
