# Values of the chart fl-server: a centre with two pipelines.
addresses: ["fl.example.org:8443"]
image: {repository: registry.example.org/fl-server}
# For production, set publicKey from `fl server roster init` instead.
rosterAuthority: {keyHere: true}

pipelines:
  existingSecret: fl-gitops
  definitions:
    digits: |
      description = "Retrain every Friday, and promote the model unless it is worse"
      schedule = "0 20 * * FRI"
      time_zone = "Europe/Berlin"
      promote = "production"

      [run.run]
      name = "digits"
      rounds = 5

      [run.task]
      name = "digits"

      [gate]
      sites.accuracy = { at_least = 0.9 }
      against.accuracy = { at_least = -0.01 }
    digits-monitor: |
      description = "Evaluate the promoted model every morning"
      schedule = "0 6 * * *"
      model = "production"

      [gate]
      sites.accuracy = { at_least = 0.85 }
