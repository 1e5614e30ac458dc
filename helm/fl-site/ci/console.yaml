# A console for the owner's network, with both kinds of notification.
site: {id: clinic-8}
gateway: {addresses: ["fl.example.org:8443"], proxy: "http://proxy.clinic.example:3128"}
console:
  enabled: true
  url: https://console.clinic.example:8443
  clients: [{ipBlock: {cidr: 10.0.0.0/8}}, {ipBlock: {cidr: 192.0.2.0/24}}]
  tls: {existingSecret: console-tls}
  service: {type: LoadBalancer, port: 8443, nodePort: 30860, annotations: {example.org/internal: "true"}}
  memoryMiB: 512
notify:
  about: [study.waits, budget.ends]
  existingSecret: messages
  email:
    to: [dpo@clinic.example, deputy@clinic.example]
    sender: fedfleet@clinic.example
    server: smtp.clinic.example:465
    encryption: tls
    user: fedfleet
    caKey: ca.crt
    cidrs: [198.51.100.25/32]
  webhook:
    format: json
    url: https://alerts.clinic.example:9000/fedfleet
    port: 9001
    caKey: ca.crt
    cidrs: [198.51.100.80/32]
    useProxy: true
