# Plain Kubernetes (kubeadm, managed clusters): a load balancer in front of the gateway, with TLS passthrough.
service:
  type: LoadBalancer
  port: 443
