name: Nightly

on:
  schedule: [{ cron: "17 2 * * *" }]
  workflow_dispatch:

permissions: { contents: read }

jobs:
  checks:
    uses: ./.github/workflows/steps.yml
