on:
  push:
  pull_request:
  schedule: [{ cron: '17 3 * * 1' }]
permissions:
  contents: read
jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        # The checks of a release run each week, and for each tag.
        script: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.ref_type == 'tag')
          && '["run", "release"]' || '["run"]') }}
    runs-on: ubuntu-latest
    # The checks expect GCC 16 and root on Debian, with mounts, loop devices and namespaces.
    container:
      image: gcc:16-trixie
      options: --privileged --init -v /dev:/dev
    steps:
      # `make check` compares with an old commit, so it needs the history.
      # git distrusts the workspace, which another user owns.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with: { fetch-depth: 0 }
      # The scripts use this to get zig and other versions of curl.
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/${{ matrix.script }}

  # The archives stay with the run of the workflow. Nothing is published.
  package:
    if: github.ref_type == 'tag'
    needs: checks
    strategy:
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7
      - run: docker run --rm -u "$(id -u)" -v "$PWD:/src" -w /src gcc:16-trixie make package
      - run: |
          for debian in 12 13; do
            docker run --rm -v "$PWD/build:/build" "debian:$debian" \
              sh -ec 'tar -xf /build/estoraje-*.tar.gz -C / && estoraje -version'
          done
      - uses: actions/upload-artifact@v7
        with:
          name: archive-${{ runner.arch }}
          path: build/estoraje-*.tar.gz
          if-no-files-found: error
