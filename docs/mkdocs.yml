# `make docs` builds an offline site. build/pages mirrors the repository, so relative links work in both.
site_name: simdist
site_url: ""
docs_dir: ../build/pages
site_dir: ../build/site
use_directory_urls: false
theme:
  name: material
  font: false
  features: [navigation.sections, navigation.top, content.code.copy, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: light}}
plugins:
  - search
markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  links: {not_found: warn, anchors: warn, unrecognized_links: info}
nav:
  - README.md
  - Contents: docs/index.md
  - Manual:
      - docs/install.md
      - docs/tutorial.md
      - docs/write_a_method.md
      - docs/models.md
      - docs/studies.md
      - docs/compression.md
      - docs/cluster.md
      - docs/plan.md
      - docs/real_size.md
      - docs/launch.md
      - docs/loss_curves.md
      - docs/time.md
      - docs/limits.md
  - Reference:
      - Methods:
          - docs/catalogue.md
          - docs/optimizers.md
          - docs/schedules.md
          - docs/aggregation.md
          - docs/codecs.md
          - docs/combinations.md
          - docs/torch_optimizers.md
      - Kinds of training:
          - docs/decentralized.md
          - docs/federated.md
          - docs/pipelines.md
          - docs/tensor_parallelism.md
          - docs/privacy.md
      - Interfaces:
          - docs/commands.md
          - docs/scenarios.md
          - docs/reference.md
          - docs/api.md
          - docs/launch_reference.md
          - docs/cluster_reference.md
          - docs/study_reference.md
          - docs/extension_reference.md
          - docs/optim_reference.md
      - Inputs and outputs:
          - docs/model_details.md
          - docs/data.md
          - docs/loss_logs.md
          - docs/calibrate.md
          - docs/measure.md
          - docs/run_folder.md
          - docs/reports.md
      - Simulation:
          - docs/time_details.md
          - docs/collectives.md
          - docs/costs.md
          - docs/plan_details.md
      - Project:
          - docs/upgrading.md
          - docs/architecture.md
          - CONTRIBUTING.md
          - docs/releasing.md
          - SECURITY.md
          - CHANGELOG.md
  - Results:
      - Findings:
          - docs/findings.md
          - docs/findings/encodings.md
          - docs/findings/optimizers.md
          - docs/findings/orth_dion.md
          - docs/findings/fsdp.md
          - docs/findings/scaling.md
          - docs/findings/slow_links.md
          - docs/findings/ladder.md
          - docs/findings/real_size.md
          - docs/findings/bytes.md
      - scenarios/README.md
      - docs/fidelity.md
      - docs/benchmarks.md
