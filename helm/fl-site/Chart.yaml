apiVersion: v2
name: fl-site
description: A site of a fedfleet federation - the link to the centre, Flower's SuperNode, the runner of tasks in pods
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.20.0-0"
keywords: [federated learning, Flower, edge, GPU]
annotations:
  # REVISION of fl/protocol/handshake.py, from which fl fleet learns whether the sites of a bundle get requests.
  fedfleet.dev/revision: "2"
