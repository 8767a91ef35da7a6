name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The program needs the glibc that it was built with, or a newer one. buildah needs mounts.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"
      - name: The tag is the version of Cargo.toml, and CHANGELOG.md has its section
        run: |
          version=$(cargo pkgid --locked -p keystead | sed 's/.*[#@]//')
          test "$GITHUB_REF_NAME" = "v$version"
          mkdir -p target
          awk -v version="$version" '/^## / { on = $2 == version; next } on' CHANGELOG.md >target/notes.md
          test -s target/notes.md
      - name: Update the libraries that the image gets
        run: apt-get update && apt-get install -y libc6 libgcc-s1 libstdc++6 ca-certificates
      - run: tests/install ~/.cache/keystead-tests --release
      - run: deploy_ha/release
      - uses: actions/upload-artifact@v5
        with:
          name: release
          path: |
            target/release-files
            target/notes.md
          if-no-files-found: error

  # Only this job may write, and it runs no code of the project or its dependencies.
  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: release
      - working-directory: release-files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Keystead ${GITHUB_REF_NAME#v}" --notes-file ../notes.md ./*
