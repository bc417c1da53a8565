name: Exhaustive tests

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

# No job installs with constraints.txt, so that a new release of a dependency that breaks the package is found.
jobs:
  install:
    name: demo on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - name: Install the package and run the demo
        run: |
          python -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install '.[cpu]'
          "$RUNNER_TEMP/venv/bin/tfdist-ext" demo

  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      shards: ${{ steps.plan.outputs.shards }}
    steps:
      - uses: actions/checkout@v4
      - id: plan
        run: |
          shards=$(.ci/full --json)
          echo "shards=$shards" >> "$GITHUB_OUTPUT"

  full:
    name: ${{ matrix.shard }}
    needs: plan
    runs-on: ubuntu-24.04
    # A shard is planned for at most 40 minutes, but many of the times are estimates.
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.plan.outputs.shards) }}
    env:
      SHARD: ${{ matrix.shard }}
      FUZZ_SEED: ${{ github.run_number }}
    steps:
      - uses: actions/checkout@v4
      - name: Install Colab's Python
        if: matrix.area == 'colab'
        id: colab
        uses: actions/setup-python@v5
        with:
          python-version: "3.13"
          update-environment: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: setup.py
      # The extra includes Ray, mpi4py and MPICH. The runner's image has kubectl and Bazelisk.
      - name: Install the package
        run: |
          python -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install -e '.[test]'
          echo "$RUNNER_TEMP/venv/bin" >> "$GITHUB_PATH"
      - name: Install Slurm and the network tools
        if: matrix.area == 'lab'
        run: |
          sudo apt-get update
          sudo apt-get install --yes iproute2 nftables slurm-wlm munge openmpi-bin libpmix-dev
      - name: Install the network tools
        if: matrix.area == 'kubernetes' || matrix.area == 'ssh'
        run: |
          sudo apt-get update
          sudo apt-get install --yes iproute2 nftables openssh-server
      - name: Install micromamba
        if: matrix.area == 'kubernetes'
        uses: mamba-org/setup-micromamba@v2
      - name: Run the shard as root
        if: matrix.area == 'lab' || matrix.area == 'kubernetes' || matrix.area == 'ssh'
        run: sudo env "PATH=$PATH" .ci/full "$SHARD"
      - name: Run the shard
        if: matrix.area != 'lab' && matrix.area != 'kubernetes' && matrix.area != 'ssh'
        run: .ci/full "$SHARD"
        env:
          COLAB_PYTHON: ${{ steps.colab.outputs.python-path }}

  versions:
    name: ${{ matrix.name }} supported versions
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        # tests/architecture/test_workflows.py compares these with setup.py.
        include:
          - name: oldest
            python: "3.11"
            pins: tensorflow==2.20.0 keras==3.15.0 pyarrow==15.0.0 numpy==1.26.*
          - name: newest
            python: "3.14"
            pins: tensorflow==2.22.* keras==3.16.* pyarrow
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: setup.py
      - name: Install the package
        env:
          PINS: ${{ matrix.pins }}
        run: |
          read -ra pins <<< "$PINS"
          python -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install -e '.[test]' "${pins[@]}"
          echo "$RUNNER_TEMP/venv/bin" >> "$GITHUB_PATH"
      - name: Run the quick tier
        run: pytest -n 2 --dist loadfile
      - name: Run the Parquet tests of all tiers
        if: ${{ !cancelled() }}
        run: pytest --tier all tests/data/parquet_reader

  links:
    name: external links of the documentation
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Install the package and check the links
        run: |
          python -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install '.[docs]'
          "$RUNNER_TEMP/venv/bin/sphinx-build" -b linkcheck docs build/links
