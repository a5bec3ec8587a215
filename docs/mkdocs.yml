# `make docs`: the repository's pages as a site that works without a network. build/pages has the files as
# they lie in the repository, so that every link of a page leads where it does there.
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
            docstring_options: {warnings: false}  # one line may speak of several arguments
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
  - Begin: README.md
  - Tutorial: docs/tutorial.md
  - Use:
      - docs/commands.md
      - docs/scenarios.md
      - docs/python.md
      - docs/run_folder.md
      - docs/tracking.md
      - docs/reference.md
      - docs/symbols.md
      - docs/api.md
      - docs/faq.md
  - Found:
      - docs/findings.md
      - docs/replaced_findings.md
  - Compare methods:
      - docs/studies.md
      - docs/reports.md
      - docs/catalogue.md
      - docs/aggregation.md
      - docs/torch_optimizers.md
  - Bring your own:
      - docs/bring_your_own.md
      - docs/how_to/optimizer.md
      - docs/how_to/codec.md
      - docs/how_to/aggregation.md
      - docs/how_to/schedule.md
      - docs/how_to/topology.md
      - docs/how_to/plan.md
      - docs/how_to/workload.md
      - docs/models.md
      - docs/data.md
  - Seconds and bytes:
      - docs/time.md
      - docs/collectives.md
      - docs/costs.md
      - docs/fidelity.md
      - docs/plan.md
  - Run it anywhere:
      - docs/engines.md
      - docs/cluster.md
      - docs/checkpoints.md
      - docs/reliability.md
      - docs/same_bits.md
      - docs/benchmarks.md
  - Change it:
      - CONTRIBUTING.md
      - docs/architecture.md
      - CHANGELOG.md
      - SECURITY.md
