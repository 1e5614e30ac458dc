# The extended tier, weekly, with one job for each part. Checked with actionlint; it has not run on GitHub.
name: extended

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  extended:
    strategy:
      fail-fast: false
      matrix:
        # All parts but gpu, because these runners have none.
        part:
          - slow-docs
          - slow-training
          - slow-rounds
          - slow-analyses
          - slow-simulation
          - slow-centre
          - slow-postgresql
          - slow-site
          - slow-fleet
          - slow-packages
          - slow-tools
          - federations-docs
          - federations-training
          - federations-uploads
          - federations-apps
          - federations-routes
          - federations-outages
          - federations-site
          - federations-containers
          - federations-centre
          - federations-releases
          - federations-soak
          - cluster
          - kernel
          - sites
          - host
          - flower
          - lowest
          - newest
          - benchmarks
          - workflows
    uses: ./.github/workflows/make.yml
    with:
      target: test-extended
      parts: ${{ matrix.part }}
