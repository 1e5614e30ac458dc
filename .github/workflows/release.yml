# Publishes the wheel, images and charts of a tag. Checked with actionlint; it has not run on GitHub.
# The jobs that can write have no checkout, so neither fedfleet's code nor its dependencies run with their tokens.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions: {}

concurrency: release-${{ github.ref }}

jobs:
  required:
    permissions:
      contents: read
    uses: ./.github/workflows/make.yml
    with:
      target: test-required

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the version is compared with the tags, and the test results with the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make release TAG="$GITHUB_REF_NAME"
        env:
          FEDFLEET_ENGINE: buildah
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          compression-level: 0 # all files are compressed already
          if-no-files-found: error
          retention-days: 7

  registry:
    needs: [required, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Push the images and charts
        env:
          TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          prefix=ghcr.io/${GITHUB_REPOSITORY,,}
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for archive in dist/images/*.tar; do
            name=$(basename "$archive" "-$version.tar")
            skopeo copy --preserve-digests "oci-archive:$archive" "docker://$prefix/$name:$version"
          done
          # The charts have the same names as two images, so they need their own path.
          for chart in dist/charts/*.tgz; do
            helm push "$chart" "oci://$prefix/charts"
          done

  announce:
    needs: registry
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Create the release with the wheel, sdist and charts
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          source=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME
          notes="Read the [changelog]($source/CHANGELOG.md) before you upgrade."
          notes+=" The [test results]($source/tests/release_results.toml) name the commit on which each part passed."
          gh release create "$GITHUB_REF_NAME" dist/wheel/* dist/charts/* --verify-tag \
            --title "fedfleet ${GITHUB_REF_NAME#v}" --notes "$notes"
