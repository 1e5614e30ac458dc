# The fleet tutorial on real K3s and MicroK8s, weekly. The runner, which is discarded afterwards, is also the host.
# Checked with actionlint; it has not run on GitHub.
name: hosts

on:
  schedule:
    - cron: "43 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  host:
    strategy:
      fail-fast: false
      matrix:
        distro: [k3s, microk8s]
    runs-on: ubuntu-24.04 # never a self-hosted runner, because the test installs Kubernetes on it
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Free disk space for the images, the bundle and the cluster
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/share/swift /usr/local/.ghcup /opt/hostedtoolcache
          docker system prune --all --force
          df -h /
      - name: Create an SSH user
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq openssh-server python3-venv
          sudo systemctl start ssh
          ssh-keygen -q -t ed25519 -N '' -f "$RUNNER_TEMP/key"
          sudo useradd --no-create-home --password '*' fleet # the runner's /etc/skel holds whole toolchains
          sudo install -d -m 700 -o fleet /home/fleet /home/fleet/.ssh
          sudo install -m 600 -o fleet "$RUNNER_TEMP/key.pub" /home/fleet/.ssh/authorized_keys
          echo 'fleet ALL=(root) NOPASSWD: ALL' | sudo tee /etc/sudoers.d/fleet
      - run: make install
      - name: Follow the tutorial
        timeout-minutes: 95 # leaves time to upload the report
        env:
          DISTRO: ${{ matrix.distro }}
        run: |
          fingerprint=$(ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub | cut -d ' ' -f 2)
          make test-host HOST=fleet@127.0.0.1 DISTRO="$DISTRO" SSH_KEY="$RUNNER_TEMP/key" FINGERPRINT="$fingerprint" YES=1
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: host-report-${{ matrix.distro }}
          path: build/host-report.md
          retention-days: 30
