# A GitHub Actions workflow that tests on a GPU of its runner, and deploys under a lock.
# Copy hold.sh to ci/hold.sh. See docs/guides/http.md.
on:
  push:
    branches: [main]
env:
  RAFTALLOC_URL: https://raftalloc.example.org:8080
  RAFTALLOC_TOKEN: ${{ secrets.RAFTALLOC_TOKEN }}
jobs:
  test:
    runs-on: self-hosted
    steps:
      - uses: actions/checkout@v5
      - run: |
          ci/hold.sh --agent "test-$GITHUB_RUN_ID" '{"gpu": 1}' make test
  deploy:
    needs: test
    runs-on: self-hosted
    steps:
      - uses: actions/checkout@v5
      - run: |
          ci/hold.sh --agent "deploy-$GITHUB_RUN_ID" --request '{"non_preemptible": true}' '{"deploy": 1}' make deploy
