# MicroK8s. First run: microk8s enable rbac dns hostpath-storage. Without RBAC the site refuses to start, because
# every task pod would have full permissions in the cluster (runner.allowWithoutRbac overrides this check).
gpu:
  runtimeClassName: nvidia
storage:
  storageClassName: microk8s-hostpath
networkPolicy:
  apiServer:
    cidrs: ["0.0.0.0/0", "::/0"]
    ports: [443, 16443]
