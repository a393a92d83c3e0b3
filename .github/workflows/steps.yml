# Runs each step of a script in .ci as a job of its own. The script's --list provides the matrix, so a
# new step needs no change here.
name: Steps

on:
  workflow_call:
    inputs:
      script:
        description: The script whose steps run, .ci/run or .ci/nightly
        type: string
        required: true

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  SCRIPT: ${{ inputs.script }}

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        name: List the steps
        run: |
          steps=$("$SCRIPT" --list | jq --raw-input --null-input --compact-output '[inputs | split(" ")[0]] - ["tree"]')
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  step:
    name: ${{ matrix.step }}
    needs: list
    runs-on: ubuntu-24.04
    # Each step has a shorter limit of its own.
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # several steps build an old commit
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          check-latest: true
          cache-dependency-path: "**/go.sum"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      # Steps need root to install packages, mount file systems and create cgroups. The step "tree" checks
      # what another step left behind, so it runs in every job.
      - name: Run the step
        env:
          STEP: ${{ matrix.step }}
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" "$SCRIPT" "$STEP" tree
