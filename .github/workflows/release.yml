# Publishes and signs the wheel, images and charts of a tag. It has not run on GitHub; see docs/reference/tested.md.
# The jobs that can write have no checkout, so neither fedfleet's code nor its dependencies run with their tokens.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions: {}

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash # with pipefail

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
    outputs:
      digests: ${{ steps.push.outputs.digests }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Push the images and charts, and list the digests of all artifacts
        id: push
        env:
          REGISTRY: ghcr.io
          TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          prefix=$REGISTRY/${GITHUB_REPOSITORY,,}
          skopeo login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          sha256sum dist/wheel/* dist/charts/* | sed 's|  .*/|  |' >digests.txt
          for archive in dist/images/*.tar; do
            name=$prefix/$(basename "$archive" "-$version.tar")
            skopeo copy --preserve-digests --digestfile digest "oci-archive:$archive" "docker://$name:$version"
            echo "$(cut -d : -f 2 digest)  $name" >>digests.txt
          done
          # The charts have the same names as two images, so they need their own path.
          for chart in dist/charts/*.tgz; do
            digest=$(helm push "$chart" "oci://$prefix/charts" 2>&1 | tee push.log | grep -oP '^Digest: sha256:\K.+') ||
              { cat push.log; exit 1; }
            echo "$digest  $prefix/charts/$(basename "$chart" "-$version.tgz")" >>digests.txt
          done
          { echo 'digests<<END'; cat digests.txt; echo END; } >>"$GITHUB_OUTPUT"

  sign:
    needs: registry
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      id-token: write # for a short-lived certificate that names this workflow and the tag; there is no key to keep
      attestations: write
    steps:
      - name: Sign the provenance of all artifacts
        id: attest
        uses: actions/attest@v4
        with:
          subject-checksums: ${{ needs.registry.outputs.digests }}
      - uses: actions/upload-artifact@v4
        with:
          name: provenance
          path: ${{ steps.attest.outputs.bundle-path }}
          if-no-files-found: error
          overwrite: true # for a repeated job
          retention-days: 7

  announce:
    needs: [registry, sign]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - uses: actions/download-artifact@v5
        with:
          name: provenance
          path: provenance
      - name: Create the release with the wheel, sdist, charts, digests and provenance
        env:
          DIGESTS: ${{ needs.registry.outputs.digests }}
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          source=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME
          notes="Read the [changelog]($source/CHANGELOG.md) before you upgrade."
          notes+=" The [test results]($source/tests/release_results.toml) name the commit on which each part passed."
          notes+=" [Verify]($source/docs/how-to/verify-a-release.md) what you download."
          echo "$DIGESTS" >digests.txt
          mv provenance/* provenance.sigstore.json
          gh release create "$GITHUB_REF_NAME" dist/wheel/* dist/charts/* digests.txt provenance.sigstore.json --verify-tag \
            --title "fedfleet ${GITHUB_REF_NAME#v}" --notes "$notes"
