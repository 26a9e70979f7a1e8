name: Full suite

on:
  schedule:
    - cron: "17 2 * * *"
    - cron: "17 8 * * 6" # The exhaustive tests run weekly.
  workflow_dispatch:
    inputs:
      area:
        description: One area, such as transactions. Leave it empty to run everything.
        type: string

permissions:
  contents: read

jobs:
  plan:
    runs-on: ubuntu-24.04
    outputs:
      scripts: ${{ steps.list.outputs.scripts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        env:
          AREA: ${{ inputs.area }}
          IS_WEEKLY: ${{ github.event.schedule == '17 8 * * 6' }}
        run: |
          if [ "$IS_WEEKLY" = true ]; then # Each area is a job, because together they could exceed a job's time limit.
            find tests/{deterministic,integration,smoke,full} -mindepth 1 -maxdepth 1 -type d -printf '.ci/full --exhaustive %f\n' | sort -u
          elif [ -n "$AREA" ]; then
            echo .ci/full
          else
            printf '%s\n' .ci/full .ci/versions
            printf '.ci/seeds %s\n' engines nodes networks operators programs sagas statements
          fi | jq --null-input --raw-input --raw-output '"scripts=\([inputs])"' >>"$GITHUB_OUTPUT"

  full:
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        script: ${{ fromJSON(needs.plan.outputs.scripts) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Upgrade tests run earlier releases from the history.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
      # The container is privileged because the tests mount small file systems and start a Docker engine of their own.
      - name: Run ${{ matrix.script }} on Debian 12
        env:
          AREA: ${{ inputs.area }}
        run: |
          sudo chown -R root:root .
          docker run --rm --init --privileged --volume /var/lib/docker \
            --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba:ro" \
            --volume "$PWD:/quorate" --workdir /quorate python:3.15-slim-bookworm ${{ matrix.script }} ${AREA:+"$AREA"}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: test-results-${{ strategy.job-index }}
          path: build/test-results
