# Runs one target of make for the other workflows, as root on Debian 12.
name: make

on:
  workflow_call:
    inputs:
      target:
        type: string
        required: true
      parts:
        type: string
        default: ""

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 100 # .ci/run has a lower limit of its own, and prints its results when that ends it
    container:
      image: python:3.11-bookworm
      # The tests create namespaces, cgroups and mounts, and expect orphans to be reaped.
      options: --privileged --init --cgroupns=host --shm-size=10g
      volumes:
        - /var/lib # overlayfs cannot use the container's own overlay
      env:
        # The checkout belongs to the runner's user, so git would refuse it.
        GIT_CONFIG_COUNT: "1"
        GIT_CONFIG_KEY_0: safe.directory
        GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests install earlier releases from the history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          generate-run-shell: false
      - run: make "$TARGET"
        env:
          TARGET: ${{ inputs.target }}
          PARTS: ${{ inputs.parts }}
