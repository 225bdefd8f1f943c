name: CI
on: [push, pull_request]
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.15-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: chown -R root .
      - run: .ci/run
  newest-python:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: 3.x
      # This job has no root, and with CI set a test that needs it would fail instead of skipping.
      - run: env --unset=CI make check PYTHON=python
  image:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        engine: [sqlite, postgresql]
    env:
      PRIMACY_ENGINE: ${{ matrix.engine }}
    defaults:
      run:
        working-directory: deploy
    steps:
      - uses: actions/checkout@v4
      - run: docker compose up --build --wait --wait-timeout 300
      - run: docker compose run --rm admin sql --user app --password-file app.password -c 'SELECT 1'
      - run: docker compose run --rm admin switchover
      - run: docker compose run --rm admin backup create
      - if: always()
        run: docker compose logs && docker compose down --volumes
