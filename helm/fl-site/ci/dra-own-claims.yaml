site: {id: clinic-3}
gateway: {addresses: ["fl.example.org:8443"]}
gpu: {mode: dra, count: 1, claims: {card: clinic-card}}
storage: {persistent: false, abandon: always}
