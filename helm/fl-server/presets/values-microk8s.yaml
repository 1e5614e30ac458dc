# MicroK8s. First run: microk8s enable rbac dns hostpath-storage.
service:
  type: NodePort
  nodePort: 30443
storage:
  storageClassName: microk8s-hostpath
