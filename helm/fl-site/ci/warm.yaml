# Tasks in the site's own pod; uses existing resources and disables everything optional.
site: {id: clinic-2}
gateway: {addresses: ["fl.example.org:8443"]}
image: {repository: registry.example.org/fl-site-cuda12}
identity: {create: false}
runner: {mode: warm}
tasks: {priority: {className: training}, quota: {enabled: false}, limitRange: {enabled: false}, namespace: {create: false}}
gpu: {count: 1, resourceName: amd.com/gpu, groups: [44]}
data: [{name: scans, hostPath: /srv/scans}]
datasets:
  - {name: default, volume: scans}
  - name: heart_2025
    volume: scans
    subPath: tables/heart/
    description: Cardiology admissions, "2025"
    columns: [age, glucose, sex]
    idColumn: patient
    projects: [cardio]
    population: adults
    allow: {skip_missing: [age]}
    rename: {glucose: {column: glu, factor: 18.02}}
    valueMap: {sex: {male: M, female: [F, 2]}}
    missingValues: [-999]
    header: [patient, age, glu, sex]
    encoding: cp1250
    totalsRow: skip
policy: {analyses: [glm, gbdt]}
storage: {existingClaim: clinic-home}
networkPolicy: {enabled: false}
