# The required tier, for every change. Checked with actionlint; it has not run on GitHub.
name: required

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: required-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  required:
    uses: ./.github/workflows/make.yml
    with:
      target: test-required
