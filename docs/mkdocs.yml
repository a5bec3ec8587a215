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
  - 1. Run the demo:
      - docs/install.md
      - docs/demo.md
      - Reference:
          - docs/reports.md
          - docs/limits.md
  - 2. Write a scenario:
      - docs/tutorial.md
      - docs/time.md
      - Reference:
          - docs/reference.md
          - docs/api.md
          - docs/run_folder.md
          - docs/parallelism.md
          - docs/time_details.md
          - docs/collectives.md
          - docs/costs.md
  - 3. Scale up or out:
      - docs/one_gpu.md
      - docs/cluster.md
      - Reference:
          - docs/cluster_reference.md
          - docs/benchmarks.md
  - 4. Bring your own:
      - docs/models.md
      - docs/write_a_method.md
      - docs/studies.md
      - Reference:
          - docs/model_details.md
          - docs/data.md
          - docs/extension_reference.md
          - docs/study_reference.md
  - 5. Choose for real hardware:
      - docs/plan.md
      - docs/compression.md
      - docs/launch.md
      - docs/loss_curves.md
      - docs/calibrate.md
      - docs/measure.md
      - docs/real_job.md
      - Reference:
          - docs/plan_details.md
          - docs/launch_reference.md
          - docs/optim_reference.md
          - docs/fidelity.md
  - Methods:
      - docs/catalogue.md
      - docs/optimizers.md
      - docs/schedules.md
      - docs/aggregation.md
      - docs/codecs.md
      - docs/combinations.md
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
      - docs/findings/search.md
      - docs/findings/bytes.md
      - scenarios/README.md
  - Project:
      - docs/upgrading.md
      - CHANGELOG.md
      - SECURITY.md
      - docs/architecture.md
      - CONTRIBUTING.md
      - docs/releasing.md
