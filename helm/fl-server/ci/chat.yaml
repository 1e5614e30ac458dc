# Slack and Teams notifications, with the webhook URLs in a Secret.
addresses: ["fl.example.org:8443"]
rosterAuthority: {keyHere: true}
settings:
  notify:
    - {name: slack, webhook: {format: slack, url_file: /run/fedfleet/notify-slack}}
    - {name: teams, webhook: {format: teams, url_file: /run/fedfleet/notify-teams}}
notify: {existingSecret: chat, keys: [slack, teams], urlFilePorts: [443, 8065]}
backup: {enabled: false}
