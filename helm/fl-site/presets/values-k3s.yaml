# K3s provides the RuntimeClass nvidia, which task pods with a GPU must use, and local-path storage. On air-gapped
# hosts, put the images in /var/lib/rancher/k3s/agent/images so that they are never pulled.
image:
  pullPolicy: IfNotPresent
gpu:
  runtimeClassName: nvidia
storage:
  storageClassName: local-path
networkPolicy:
  apiServer:
    cidrs: ["0.0.0.0/0", "::/0"]
    ports: [443, 6443]
