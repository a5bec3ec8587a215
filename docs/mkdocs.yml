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
  - mkdocstrings:
      handlers:
        python:
          paths: [..]
          options:
            docstring_style: google
            extensions: [sphinx_roles.py]
            docstring_options: {warnings: false}  # one line may describe several arguments
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            members_order: source
            separate_signature: true
            show_signature_annotations: true
            heading_level: 3
            filters: ["!^_"]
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
  - Getting started:
      - README.md
      - Contents: docs/index.md
      - docs/tutorial.md
      - docs/scenarios.md
      - docs/faq.md
      - docs/upgrading.md
  - Guides:
      - docs/python.md
      - docs/how_to/workload.md
      - docs/how_to/fine_tuning.md
      - docs/torch_optimizers.md
      - docs/schedules.md
      - docs/combinations.md
      - docs/federated.md
      - docs/decentralized.md
      - docs/privacy.md
      - docs/pipelines.md
      - docs/tensor_parallelism.md
      - docs/launch.md
      - docs/studies.md
      - docs/reports.md
      - docs/plan_cluster.md
      - docs/plan.md
      - docs/loss_curves.md
      - docs/calibrate.md
      - docs/cluster.md
      - docs/checkpoints.md
      - docs/tracking.md
      - Extensions:
          - docs/bring_your_own.md
          - docs/how_to/optimizer.md
          - docs/how_to/codec.md
          - docs/how_to/aggregation.md
          - docs/how_to/schedule.md
          - docs/how_to/topology.md
          - docs/how_to/plan.md
  - Concepts:
      - docs/engines.md
      - docs/time.md
      - docs/collectives.md
      - docs/costs.md
      - docs/precision.md
      - docs/aggregation.md
      - docs/determinism.md
      - docs/reliability.md
      - docs/architecture.md
  - Reference:
      - docs/commands.md
      - docs/reference.md
      - docs/api.md
      - docs/catalogue.md
      - docs/symbols.md
      - docs/models.md
      - docs/gpu_kernels.md
      - docs/data.md
      - docs/run_folder.md
      - SECURITY.md
      - CONTRIBUTING.md
      - CHANGELOG.md
  - Results:
      - docs/findings.md
      - docs/fidelity.md
      - docs/benchmarks.md
